"""Start tracing as opentelemetry-instrumentation 0.62 does, which takes its hook off the path of child processes."""

import os

from opentelemetry.instrumentation.auto_instrumentation import initialize

os.environ["PYTHONPATH"] = os.pathsep.join(
    folder for folder in os.environ["PYTHONPATH"].split(os.pathsep) if folder != os.path.dirname(__file__)
)
initialize()
