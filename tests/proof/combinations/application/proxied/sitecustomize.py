"""Install the proxies in every process, including the relay, as a tracer's launcher does.

Python imports only one `sitecustomize`. If that is OpenTelemetry's, it calls the entry point in this directory instead.
"""

from tests.addons.proxies import install

install()
