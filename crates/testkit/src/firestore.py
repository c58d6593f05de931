# Makes calls of Google's Firestore client: one JSON line for each request and response. Bytes are {"bytes": "<hex>"}.
import datetime, functools, json, sys, threading, time

from google.api_core.exceptions import Cancelled
from google.api_core.retry import Retry, if_exception_type
from google.cloud import firestore
from google.cloud.firestore_v1._helpers import decode_dict
from google.cloud.firestore_v1.base_query import FieldFilter

client = functools.cache(firestore.Client)
histories = {}


def write(collection, documents):
    batch = collection._client.batch()
    for name, fields in documents:
        batch.delete(collection.document(name)) if fields is None else batch.set(collection.document(name), fields)
    # The emulator fails a commit if the process of a listener is being killed. These writes can be repeated.
    batch.commit(retry=Retry(if_exception_type(Cancelled)))


def read(collection, prefix, at=None):
    for operator, end in ((">=", b""), ("<", b"\xff")) if prefix else ():
        collection = collection.where(filter=FieldFilter("key", operator, prefix.encode() + end))
    if at is None:
        return {document.id: document.to_dict() for document in collection.stream()}
    # In this release of the client, only its lower layer takes a time.
    answers = collection._client._firestore_api.run_query(collection._prep_stream()[0] | {"read_time": at})
    return {one.document.name.rpartition("/")[2]: decode_dict(one.document.fields, None) for one in answers if one.document.name}


def history(collection, prefix):
    """Returns the states under a prefix that a reader has seen since the first call. No prefix ends the reader."""
    project = collection._client.project
    if not prefix:
        return histories.pop(project)[1]
    is_new = project not in histories
    lock, states = histories.setdefault(project, (threading.Lock(), []))

    def look():
        with lock:
            # The emulator shows half of a commit in progress. Half of a transaction would stay in its past.
            at = datetime.datetime.now(datetime.timezone.utc)
            earlier, state = None, read(collection, prefix, at)
            while state != earlier:
                time.sleep(0.3)
                earlier, state = state, read(collection, prefix, at)
            if states[-1:] != [state]:
                states.append(state)
            return list(states)

    def watch():
        while project in histories:
            look()
            time.sleep(0.01)

    if is_new:
        threading.Thread(target=watch, daemon=True).start()
    return look()


for line in sys.stdin:
    call, project, name, argument = json.loads(line, object_hook=lambda o: bytes.fromhex(o["bytes"]) if "bytes" in o else o)
    answer = globals()[call](client(project).collection(name), argument)
    print(json.dumps(answer, default=lambda value: {"bytes": value.hex()}), flush=True)
