"""Create the wallet service's missing tables. Once your tables change, use a migration tool such as Alembic."""

from sqlalchemy import NullPool, create_engine

from examples.wallet.settings import database_url
from examples.wallet.wallets.models import Base

if __name__ == "__main__":
    engine = create_engine(database_url(), poolclass=NullPool)
    Base.metadata.create_all(engine)
