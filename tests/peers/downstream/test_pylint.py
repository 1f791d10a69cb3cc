"""pylint sends its linter to a `ProcessPoolExecutor` with dill, and merges the data of all workers."""

import shutil

# These checks infer nothing. Inference depends on the number of environment variables, to which pools add thread limits.
CHECKS = "bare-except,duplicate-code,format,missing-module-docstring,no-else-return,syntax-error"


def test_pylint_reports_the_same_messages(run_on_both_pools, sources, invalid_source, tmp_path):
    duplicate = shutil.copy(tmp_path / "sample/util.py", tmp_path / "sample/duplicate.py")
    files = [*sources, duplicate, invalid_source]
    options = ["--jobs=2", "--persistent=no", "--exit-zero", "--disable=all", f"--enable={CHECKS}"]
    expected, actual = run_on_both_pools("pylint", *options, *files, items=len(files))
    assert "(syntax-error)" in expected.stdout
    assert "(duplicate-code)" in expected.stdout
    assert actual.stdout == expected.stdout
    assert actual.stderr == expected.stderr
