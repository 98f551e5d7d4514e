"""``consumer run consumer.django.discovery:NAME`` runs the site's consumer with that name."""

from consumer.django.site_consumers import by_name

# This must stay the module's only use of a global name, because a consumer may have any of them.
globals().update(by_name)
