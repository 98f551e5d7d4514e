"""A Django backend that gets a token for each connection, as those for RDS and Cloud SQL do."""

from django.db.backends.postgresql import base
from login import password


class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        return {**super().get_connection_params(), "password": password()}
