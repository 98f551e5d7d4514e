"""Create the payment service's missing tables. Once your tables change, use a migration tool such as Alembic."""

from sqlalchemy import NullPool, create_engine

from examples.wallet.payments.models import Base
from examples.wallet.settings import database_url

if __name__ == "__main__":
    engine = create_engine(database_url(), poolclass=NullPool)
    Base.metadata.create_all(engine)
