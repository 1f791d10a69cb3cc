"""The wheel is fit to publish. `make lint` checks that its generated texts are up to date."""

import importlib.metadata
import re
from pathlib import Path

import pytest
import wheel_texts
import yaml
from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]


@pytest.fixture
def make_crate(tmp_path):
    def make_crate(title, files):
        for name, text in files.items():
            file = tmp_path / title / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        return wheel_texts.Crate(title, "MIT", tmp_path / title)

    return make_crate


@pytest.fixture(scope="module")
def release_jobs():
    return yaml.safe_load((ROOT / ".github/workflows/wheels.yml").read_text(encoding="utf-8"))["jobs"]


def find_relative_addresses(markdown):
    html = MarkdownIt().enable("table").render(markdown)
    return re.findall(r"""<[^>]*\b(?:href|src|srcset)=["'](?!https?://)([^"']*)""", html)


def test_the_installed_package_has_the_licenses_of_its_crates():
    licenses = importlib.metadata.distribution("coterie").read_text("licenses/LICENSE-THIRD-PARTY")
    crates = set(re.findall(r"^([\w-]+) \d\S*: ", licenses, re.MULTILINE))
    assert crates >= {"pyo3", "ring", "tokio", "windows-sys"}
    assert crates.isdisjoint({"coterie-core", "proptest", "syn"})
    assert "Tokio Contributors" in licenses


def test_the_installed_description_has_programs_but_no_address_in_the_repository():
    metadata = importlib.metadata.distribution("coterie").read_text("METADATA")
    description = metadata.partition("\n\n")[2]
    assert "```python\nimport coterie" in description
    assert find_relative_addresses(description) == []


def test_each_kind_of_relative_address_is_found():
    markdown = '[a](a.md) ![b](b.svg) <img src="c.svg"> [d] [e](https://example.org)\n\n[d]: d.md'
    assert find_relative_addresses(markdown) == ["a.md", "b.svg", "c.svg", "d.md"]


@pytest.mark.parametrize(
    ("readme", "description"),
    [
        ("See [`Pool` and\nmore](docs/pool.md#chunks).", "See `Pool` and\nmore."),
        ("Above\n\n![A chart](docs/a.svg)\n\nBelow", "Above\n\nBelow"),
        ("[a](https://example.org) [b](b.md)", "[a](https://example.org) b"),
        ("`calls[0](x)` [a](a.md)", "`calls[0](x)` a"),
        ("```python\n# `\ncalls[0](x)\n```\n[a](a.md)", "```python\n# `\ncalls[0](x)\n```\na"),
    ],
)
def test_the_description_loses_only_what_needs_the_repository(readme, description):
    assert wheel_texts.render_description(readme) == wheel_texts.DESCRIPTION_HEADER + description


def test_each_distinct_license_text_appears_once_with_its_files(make_crate):
    first = make_crate("a 1.0", {"LICENSE": "Common terms", "vendor/NOTICE.txt": "Special terms"})
    second = make_crate("b 2.0", {"license-mit": "Common\n  terms\n", "src/license.rs": "fn main() {}"})
    licenses = wheel_texts.render_licenses([first, second])
    assert [part.strip() for part in licenses.split(wheel_texts.RULE)[1:]] == [
        "a 1.0: LICENSE\nb 2.0: license-mit",
        "Common terms",
        "a 1.0: vendor/NOTICE.txt",
        "Special terms",
    ]


def test_a_crate_without_a_license_file_is_refused(make_crate):
    with pytest.raises(SystemExit, match=r"a 1\.0 has no license file"):
        wheel_texts.render_licenses([make_crate("a 1.0", {"lib.rs": ""})])


def test_the_check_fails_after_a_change_of_crates_or_readme(make_crate, monkeypatch, tmp_path):
    crates = []
    monkeypatch.setattr(wheel_texts, "ROOT", tmp_path)
    monkeypatch.setattr(wheel_texts, "find_linked_crates", crates.copy)
    (tmp_path / "README.md").write_text("Old")
    monkeypatch.setattr("sys.argv", ["wheel_texts.py", "--write"])
    wheel_texts.main()
    monkeypatch.setattr("sys.argv", ["wheel_texts.py"])
    wheel_texts.main()

    crates.append(make_crate("a 1.0", {"LICENSE": "Terms"}))
    with pytest.raises(SystemExit, match="LICENSE-THIRD-PARTY is out of date"):
        wheel_texts.main()
    (tmp_path / "README.md").write_text("New")
    with pytest.raises(SystemExit, match=r"PYPI\.md is out of date"):
        wheel_texts.main()


def test_a_release_waits_for_all_jobs_and_requires_all_but_untested_platforms(release_jobs):
    publish = release_jobs["publish"]
    assert set(publish["needs"]) == set(release_jobs) - {"publish"}
    required = set(publish["needs"]) - {"macos", "windows"}
    conditions = {f"needs.{job}.result == 'success'" for job in required}
    # Without a status function, GitHub requires that every job in `needs` has succeeded.
    assert set(publish["if"].split(" && ")) == {"!cancelled()", *conditions}


@pytest.mark.parametrize("job", ["linux", "macos", "windows", "source"])
def test_a_build_is_uploaded_only_after_its_tests_have_passed(release_jobs, job):
    steps = release_jobs[job]["steps"]
    assert [step for step in steps if "upload-artifact" in step.get("uses", "")] == steps[-1:]
    assert not any("if" in step or "continue-on-error" in step for step in steps)
