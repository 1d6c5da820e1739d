"""What a node may send while some of its own writes are not on its disk."""

import pytest

from gossip_grpc.core import disclosure
from gossip_grpc.core.messages import PushRequest, Records
from gossip_grpc.core.model.archive import ARCHIVE_PREFIX
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Member, Origin, Record
from gossip_grpc.core.replica.store import Store

OWN = Origin("a", 5)


def write(origin, sequence):
    return Record(Kind.REGISTER, f"{origin}/{sequence}", origin, sequence, sequence, "v")


def has_saved(record):
    return record.sequence <= 1


SAVED, UNSAVED = write(OWN, 1), write(OWN, 2)
OTHERS = [write(Origin("b", 1), 9), write(Origin("a", 6), 9)]


def test_a_message_waits_if_one_of_its_records_is_an_unsaved_own_write():
    assert disclosure.may_reveal_message(Records([SAVED, *OTHERS]), OWN, has_saved)
    assert not disclosure.may_reveal_message(Records([SAVED, UNSAVED]), OWN, has_saved)


def test_only_known_messages_about_the_link_pass_without_a_look_at_their_contents():
    assert disclosure.may_reveal_message(None, OWN, has_saved)
    assert not disclosure.may_reveal_message(object(), OWN, has_saved)


def test_a_failing_disk_lets_the_saved_part_of_a_message_go():
    assert disclosure.find_saved_part(Records([UNSAVED, SAVED, *OTHERS]), OWN, has_saved) == [SAVED, *OTHERS]
    assert disclosure.find_saved_part(object(), OWN, has_saved) == []


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_push_waits_unless_it_is_urgent(is_urgent):
    assert disclosure.may_reveal_request(PushRequest([UNSAVED], is_urgent=is_urgent)) is is_urgent


def test_only_own_records_about_members_and_services_are_urgent():
    store = Store(OWN)
    store.track_disk_changes()
    store.write(Kind.MEMBER, "a", Member(1, "a:1"), 0.0)
    for key in ("order", f"{RESERVED_PREFIX}web", f"{ARCHIVE_PREFIX}seal"):
        store.write(Kind.REGISTER, key, "v", 0.0)
    store.merge([Record(Kind.MEMBER, "b", Origin("b", 1), 1, 1, Member(1, "b:1"))], 0.0)
    urgent = disclosure.find_urgent_records(store.take_changes())
    assert {record.slot for record in urgent} == {"a", f"{RESERVED_PREFIX}web"}
