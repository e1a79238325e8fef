"""Saves, restores and deletes a key's files on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it, and limits its time."""

import asyncio
import time
import unittest

import holdfast

KEY, NAMESPACE = "a/b ?&#%+é", "py &x"
SCRIPT = 'echo row >> "$HOLDFAST_FILES_DIR/rows"'
FILES = {"save": "interval", "every_seconds": 3600, "on_loss": "wait", "home": False}
CONFIG = {"executable": {"command": ["sh", "-c", SCRIPT]}, "ready": "none", "files": FILES}
check = unittest.TestCase()
client, aio = holdfast.Client(), holdfast.aio.Client()


def add_row() -> holdfast.Save:
    backend = client.connect(KEY, CONFIG, namespace=NAMESPACE)
    check.assertEqual((backend.spawned, backend.files), (True, FILES))
    check.assertEqual(list(client.follow_status(backend.backend_id))[-1].exit_code, 0)
    while client.key_status(KEY, namespace=NAMESPACE).held or client.files(KEY, namespace=NAMESPACE).state != "saved":
        time.sleep(0.1)
    return client.save_files(KEY, namespace=NAMESPACE).head


client.put_template("rows", CONFIG)
check.assertEqual(client.template("rows").spawn_config["files"], FILES)
with check.assertRaises(holdfast.Refused) as refusal:
    client.files(KEY, namespace=NAMESPACE)
check.assertEqual(refusal.exception.code, "NotFound")
first, second = add_row(), add_row()
check.assertEqual((first.bytes, second.bytes), (4, 8))
check.assertEqual(client.files_history(KEY, namespace=NAMESPACE), [second, first])
[files] = client.list_files(namespace=NAMESPACE, prefix="a/", page_rows=1)
check.assertEqual((files.name, files.head), (KEY, second))
[store] = client.files_stores()
check.assertEqual((store.url, client.take_over_files().epoch), (files.store, store.epoch))

restored = asyncio.run(aio.restore_files(KEY, namespace=NAMESPACE, save=first.id))
check.assertEqual((restored.head.kind, restored.head.bytes), ("restore", 4))
check.assertEqual(client.delete_files(KEY, namespace=NAMESPACE).state, "deleted")
