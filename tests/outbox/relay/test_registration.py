"""Naming an outbox, and holding its events for consumers that have not found it yet."""

import pytest

from outbox.diagnostics import monitoring
from outbox.doctor import examine
from outbox.errors import RelayRefused, SettingsError, TransportUnavailable
from outbox.operations import admin
from outbox.store.names import NameQueries
from outbox.transport.redis.outboxes import OutboxRegistry
from tests.support.relay_harness import TOPIC

NAMED = f"{TOPIC}:outbox=eu"


@pytest.mark.parametrize("name", ["-eu", "e u", "eu:1", "{eu}", "é", "eu\n1", "x" * 64])
def test_invalid_name_is_rejected(shards, name):
    with pytest.raises(SettingsError, match="OUTBOX_NAME: must be 1 to 63 of"):
        shards.add(name)


@pytest.mark.long
def test_second_database_is_refused_a_name_and_can_take_another(shards):
    shards.publish(shards.add("eu"))
    second = shards.add(None, start=False)
    shards.publish(second)
    with pytest.raises(SettingsError, match="another database is already named 'eu'"):
        second.resume(name="eu")
    second.resume(name="us")
    shards.apply(shards.worker())


@pytest.mark.long
def test_changed_name_is_refused_and_an_unset_one_is_the_stored_one(shards):
    shard = shards.add("eu")
    shard.stop()
    ids = shards.publish(shard)
    with pytest.raises(SettingsError, match=r"OUTBOX_NAME is 'us', but .* is named 'eu'"):
        shard.resume(name="us")
    with pytest.raises(SettingsError, match="is named 'eu'"):
        monitoring.status(shard.settings(name="us"))
    shard.resume(name=None)
    assert (shard.ids(NAMED), shard.ids(TOPIC)) == (ids, [])


@pytest.mark.long
def test_copy_of_a_used_outbox_is_refused_a_name(shards):
    original, copy = shards.add(None), shards.add(None, start=False)
    shards.publish(original)
    with original.db.cursor().copy("COPY outbox_batch TO STDOUT") as source:
        batches = b"".join(source)
    with copy.db.cursor().copy("COPY outbox_batch FROM STDIN") as target:
        target.write(batches)
    with pytest.raises(RelayRefused):
        copy.resume(name="eu")
    assert copy.one("SELECT count(*) FROM outbox_name") == 0


@pytest.mark.long
def test_new_epoch_gives_the_name_to_a_replacement(shards):
    old, new = shards.add("eu"), shards.add(None, start=False)
    shards.publish(old)
    worker = shards.worker()
    shards.settle(worker)
    old.stop()
    shards.publish(new)
    admin.new_epoch(new.settings(name="eu"))
    new.resume(name="eu")
    with pytest.raises(SettingsError, match="already named"):
        old.resume()
    assert set(new.outbox()) <= set(new.ids(NAMED))


@pytest.mark.long
def test_existing_outbox_keeps_its_streams_and_shares_the_topic_that_it_was_refused(shards):
    owner, second = shards.add(None), shards.add(None, start=False)
    second.db.execute("UPDATE outbox_epoch SET opened_at = now()")  # both come from one template
    second.resume()
    shards.publish(owner)
    before = second.write(topic="own")
    refused = shards.publish(second)
    second.stop()
    second.resume(name="eu")
    after = second.write(topic="own")
    shards.apply(shards.worker())
    assert second.ids("own") == before + after
    assert not second.length("own:outbox=eu")
    assert {shards.origins[each] for each in refused} == {"eu"}


@pytest.mark.long
@pytest.mark.parametrize("step", [(OutboxRegistry, "claim"), (NameQueries, "save"), (OutboxRegistry, "register")])
def test_lost_reply_in_any_step_loses_nothing(shards, monkeypatch, step):
    shard, original = shards.add(None, start=False), getattr(*step)
    shards.publish(shard)

    def lose_reply(*arguments, **options):
        original(*arguments, **options)
        monkeypatch.undo()
        raise TransportUnavailable("lost", "TimeoutError")

    monkeypatch.setattr(*step, lose_reply)
    with pytest.raises(TransportUnavailable):
        shard.resume(name="eu")
    shard.resume()
    shards.apply(shards.worker())


@pytest.mark.long
def test_late_outbox_trims_nothing_until_a_stopped_consumer_has_found_it(shards):
    shards.publish(shards.add(None))
    audit_database = shards.database()
    worker, audit = shards.worker(), shards.worker("audit", audit_database)
    shards.apply(audit, database=audit_database)
    audit.close()
    late = shards.add("eu", stream_keep_seconds=0)
    ids = shards.publish(late)
    shards.run(worker, until=lambda: late.one("SELECT max(acked) FROM outbox_group"))
    assert late.ids(NAMED) == ids
    audit = shards.worker("audit", audit_database)
    shards.apply(audit, database=audit_database)
    shards.run(audit, until=lambda: not late.length(NAMED))


@pytest.mark.long
def test_dropped_group_is_not_declared_again(shards):
    shards.worker().run_once()
    shard = shards.add("eu")
    shards.publish(shard)
    assert [each.code for each in examine(shard.settings())].count("group-missing") == 1
    assert admin.drop_group(shard.settings(), "ledger", force=True) == [TOPIC]
    shard.stop()
    shard.resume()
    assert shard.one("SELECT count(*) FROM outbox_group") == 0
