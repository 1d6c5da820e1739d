"""The worker in Python. ../lock_bank.py describes it."""

import random
import sys
import time

from gossip_grpc import Client, GossipError


def log(*words):
    print(" ".join(map(str, words)), flush=True)  # noqa: T201


def is_held(name, hold):
    now, is_valid = time.monotonic_ns(), hold.is_held
    if is_valid:
        log("held", name, hold.place, hold.token, now)
    return is_valid


def transfer(client, hold, number):
    keys, amount = [f"accounts/{one}" for one in random.sample(range(4), 2)], random.randint(1, 50)
    asked_at = time.monotonic_ns()
    entries = client.kv.get_many(keys, linearizable=True)
    words, put = ["transfer", asked_at, time.monotonic_ns()], {}
    for key, change in zip(keys, (-amount, amount), strict=True):
        old = entries[key].value if entries[key] else "100:"
        put[key] = f"{int(old.split(':')[0]) + change}:{hold.token}.{number}"
        words += [key, old, put[key]]
    log(*words)
    time.sleep(0.03)
    try:
        client.kv.apply(hold=hold, put=put)
    except GossipError as error:
        log("outcome", time.monotonic_ns(), "unknown" if error.may_have_taken_effect else error.reason or "rejected")
        raise
    log("outcome", time.monotonic_ns(), "ok")


def work(client):
    with client.lock("bank", ttl=3) as hold:
        for number in range(5):
            if is_held("bank", hold):
                transfer(client, hold, number)
        is_held("bank", hold)


with Client.from_env() as client:
    while True:
        try:
            with client.lock("tellers", ttl=3, limit=2) as place:
                is_held("tellers", place)
                work(client)
                is_held("tellers", place)
        except GossipError as error:
            print(error, file=sys.stderr)  # noqa: T201
        time.sleep(0.3)
