"""Uses a key's variables, host names, commands and checkpoints on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it."""

import asyncio
import unittest

import holdfast

KEY, NAMESPACE, HOST = "a/b ?&#%+é", "py &x", "py.example.net"
CONFIG = {
    "executable": {"command": ["sleep", "600"]}, "ready": "none", "grace_seconds": 1,
    "files": True, "key_env": ["SECRET"], "hosts": True, "checkpoints": True,
}
# More than the buffers on the way hold, so `cat` ends only if its output is read while its input is written.
INPUT = bytes(range(256)) * 2048
check = unittest.TestCase()
client, aio = holdfast.Client(), holdfast.aio.Client()


def shell(key: str, script: str, data: bytes | None = None) -> holdfast.ExecOutput:
    command = ["sh", "-c", f'cd "$HOLDFAST_FILES_DIR" && {script}']
    return client.exec(key, command, input=data, namespace=NAMESPACE, template="py")


async def use_terminal() -> None:
    command = ["sh", "-c", "read word; echo got $word"]
    async with await aio.start_exec(KEY, command, namespace=NAMESPACE, stdin=True, terminal=(80, 24)) as execution:
        await execution.resize(100, 30)
        check.assertTrue(await execution.write("hello\n"))
        text = b""
        while not (output := await execution.read()).exited:
            text += output.stdout
    check.assertIn(b"got hello\r\n", text)
    check.assertEqual(output.exit_code, 0)


check.assertEqual(client.put_template("py", CONFIG).spawn_config["key_env"], ["SECRET"])
check.assertTrue(client.change_key_env(KEY, {"SECRET": "s3", "OLD": "x"}, namespace=NAMESPACE))
check.assertTrue(client.change_key_env(KEY, {"OLD": None}, namespace=NAMESPACE))
check.assertEqual(client.key_env(KEY, namespace=NAMESPACE), {"SECRET": "s3"})
check.assertTrue(client.add_host(HOST, KEY, "py", namespace=NAMESPACE, public=True))
check.assertEqual(list(client.hosts(namespace=NAMESPACE)), [holdfast.KeyHost(HOST, KEY, "py", NAMESPACE, public=True)])
check.assertEqual(list(client.all_keys(namespace=NAMESPACE)), [holdfast.KnownKey(KEY, NAMESPACE, hosts=[HOST], env=["SECRET"])])

echoed = shell(KEY, 'test "$HOME" -ef . && echo good > note && cat && echo "$SECRET" >&2; exit 3', INPUT)
check.assertEqual((echoed.exit_code, echoed.stderr, echoed.problem, echoed.stdout == INPUT), (3, b"s3\n", None, True))
asyncio.run(use_terminal())
placed = asyncio.run(aio.exec(KEY, ["sh", "-c", "echo $(pwd) $A"], namespace=NAMESPACE, cwd="/usr", env={"A": "b"}))
check.assertEqual((placed.stdout, placed.timed_out), (b"/usr b\n", False))
late = client.exec(KEY, ["sleep", "600"], namespace=NAMESPACE, timeout_s=0.1)
check.assertEqual((late.exit_code, late.timed_out), (124, True))

check.assertIn("good", client.save_files(KEY, namespace=NAMESPACE, checkpoint="good").checkpoints)
shell(KEY, "echo bad > note")
check.assertEqual(client.copy_files(KEY, "fork", namespace=NAMESPACE).name, "fork")
client.restore_files(KEY, namespace=NAMESPACE, checkpoint="good", restart=True)
check.assertEqual([shell(key, "cat note").stdout for key in (KEY, "fork")], [b"good\n", b"bad\n"])
check.assertEqual(client.forget_files_save(KEY, "good", namespace=NAMESPACE).checkpoints, {})

check.assertEqual([client.remove_host(HOST), client.remove_host(HOST)], [True, False])
check.assertTrue(asyncio.run(aio.delete_key(KEY, namespace=NAMESPACE)))
check.assertEqual([key.name for key in client.all_keys(namespace=NAMESPACE, page_rows=1)], ["fork"])
