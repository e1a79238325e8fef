"""Manages a template and a kept key on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it, and limits its time."""

import asyncio
import time
import unittest

import holdfast

KEY, NAMESPACE = "a/b ?&#%+é", "py &x"
SCRIPT = "echo one; echo; echo twö; exec sleep 600"
CONFIG = {"executable": {"command": ["sh", "-c", SCRIPT]}, "ready": "none", "key_domain": "keys.invalid", "allow": ["alarm"]}
check = unittest.TestCase()
client, aio = holdfast.Client(), holdfast.aio.Client()

first = client.put_template("py", CONFIG)
check.assertEqual(first.warnings, [])
with check.assertRaisesRegex(holdfast.Refused, "mounts"):
    client.put_template("py-typo", {**CONFIG, "executable": {"command": ["true"], "mounts": True}})
patient = client.put_template("py-patient", {**CONFIG, "ttl_ms": 86_400_000})
check.assertIn("max-ttl", " ".join(patient.warnings))
check.assertEqual([row.name for row in client.templates(page_rows=1) if row.name.startswith("py")], ["py", "py-patient"])
second = asyncio.run(aio.put_template("py", {**CONFIG, "grace_seconds": 7}))
history = client.template_history("py")
check.assertEqual((history.current, [row.version for row in history.versions]), (second.version, [second.version, first.version]))
check.assertEqual(client.rollback_template("py", from_version=second.version, cause="a test").spawn_config, first.spawn_config)
check.assertEqual(client.template("py").spawn_config, first.spawn_config)

check.assertEqual([client.keep_key(KEY, "py", namespace=NAMESPACE) for _ in range(2)], [True, False])
while not (ready := [row for row in client.backends(key=KEY, namespace=NAMESPACE, page_rows=1) if row.status == "ready"]):
    time.sleep(0.1)
[backend] = ready
[kept] = client.kept_keys(template="py")
check.assertEqual((kept.name, kept.namespace, kept.backend["id"]), (KEY, NAMESPACE, backend.id))
status = client.key_status(KEY, namespace=NAMESPACE)
check.assertEqual((status.held, status.kept, status.backends[0].id), (True, "py", backend.id))
check.assertEqual([row.id for row in client.backends(template="py")], [backend.id])
check.assertEqual(list(client.backends(key=KEY)), [])
check.assertEqual(client.backend(backend.id).key, backend.key)
check.assertIsNone(client.backend(backend.id[:-1]))

alarm = client.wake_key("later", "py", at="2999-01-31T14:00:00+02:00", namespace=NAMESPACE)
check.assertEqual(alarm, holdfast.Alarm("2999-01-31T12:00:00Z", False, "py"))
check.assertEqual(client.key_status("later", namespace=NAMESPACE).alarm, alarm)
check.assertLess(client.wake_key("later", "py", in_s=3600, namespace=NAMESPACE).at, alarm.at)
check.assertEqual([client.cancel_alarm("later", namespace=NAMESPACE) for _ in range(2)], [True, False])

for change, suspended in [(client.prevent_renewal, True), (client.allow_renewal, False)]:
    change("free", namespace=NAMESPACE)
    check.assertEqual(any(row.suspended for row in client.kept_keys()), suspended)
client.revoke_key_tokens(KEY, namespace=NAMESPACE, user="ann", close_connections=True)
client.revoke_key_tokens(KEY, namespace=NAMESPACE)
client.revoke_backend_tokens(backend.id, "ann")
with check.assertRaises(holdfast.Refused) as refusal:
    client.delete_template("py")
check.assertEqual(refusal.exception.code, "ChangeUnsafe")
check.assertEqual([client.unkeep_key(KEY, namespace=NAMESPACE) for _ in range(2)], [True, False])


async def follow() -> list[str]:
    lines = []
    async for line in aio.logs(backend.id, follow=True):
        lines.append(line)
        if line == "twö":
            check.assertEqual(list(client.logs(backend.id, tail=1)), ["twö"])
            await aio.terminate(backend.id)
    return lines


check.assertEqual(asyncio.run(follow())[:3], ["one", "", "twö"])
client.delete_template("py")
with check.assertRaises(holdfast.Refused) as refusal:
    client.template("py")
check.assertEqual(refusal.exception.code, "NotFound")
