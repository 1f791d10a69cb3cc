"""A notebook's kernel for tests."""

from typing import Any

from support.waiting import TIMEOUT


class Kernel:
    """A real kernel, to which cells are sent."""

    def __init__(self) -> None:
        from jupyter_client.manager import KernelManager  # noqa: PLC0415 - slow, and only here

        self.manager = KernelManager(kernel_name="python3")
        self.manager.start_kernel()
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(timeout=TIMEOUT)

    def begin(self, code: str) -> str:
        return str(self.client.execute(code))

    def end(self, asked: str) -> list[dict[str, Any]]:
        """Wait until a cell has ended, and return its outputs in order."""
        shown = []
        while True:
            message = self.client.get_iopub_msg(timeout=TIMEOUT)
            if message["parent_header"].get("msg_id") != asked:
                continue
            content = message["content"]
            if message["msg_type"] == "status" and content["execution_state"] == "idle":
                return shown
            if message["msg_type"] in {"stream", "execute_result", "display_data", "error"}:
                shown.append(content)

    def run(self, code: str) -> str:
        """Run a cell and return its output as text; an exception appears as its name."""
        return "".join(
            content.get("text") or content.get("ename") or content["data"]["text/plain"]
            for content in self.end(self.begin(code))
        )

    def close(self) -> None:
        self.client.stop_channels()
        self.manager.shutdown_kernel(now=True)
