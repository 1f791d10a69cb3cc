"""Another Python, perhaps with another release of Coterie, that evaluates expressions for a test."""

import ast
import subprocess

LOOP = """
import sys
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""


class Interpreter:
    """Runs `prelude`, and then evaluates each expression with which it is called."""

    def __init__(self, python, directory, prelude="import coterie"):
        self.python = python
        command = [python, "-c", prelude + LOOP]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=directory)

    def __call__(self, expression):
        print(expression, file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, f"{self.python} has failed at {expression}"
        return ast.literal_eval(answer)

    def assign(self, **expressions):
        for name, expression in expressions.items():
            self(f"globals().update({name}={expression})")

    def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()
