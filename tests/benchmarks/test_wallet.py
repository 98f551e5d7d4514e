"""The workload shared by all libraries."""

from __future__ import annotations

import psycopg
import pytest

from benchmarks.workload import wallet


@pytest.mark.long
def test_losses_and_duplicates_do_not_cancel_out(empty_database_url: str) -> None:
    with psycopg.connect(empty_database_url, autocommit=True) as db:
        wallet.reset_wallets(db)
        wallets, amounts, _ = zip(*wallet.jobs(1500), strict=True)
        db.execute(wallet.CREDIT_MANY, (list(wallets), list(amounts)))
        assert wallet.discrepancies(db, 1500) == ""
        db.execute("UPDATE wallet SET balance = balance - 5000 WHERE id IN ('wallet-7', 'wallet-600')")
        assert wallet.discrepancies(db, 1500) == "2 lost"
        db.execute("UPDATE wallet SET balance = balance + 10000 WHERE id = 'wallet-8'")
        assert wallet.discrepancies(db, 1500) == "2 lost, 2 applied twice"
