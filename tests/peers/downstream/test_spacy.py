"""A spaCy pipeline is a large callable, and all its documents refer to one vocabulary, which grows with each text."""

TEXTS = 24


def test_documents_have_the_same_annotations(run_on_both_pools):
    expected, actual = run_on_both_pools("annotate_texts", str(TEXTS), items=TEXTS)
    assert expected.stdout.count('"CITY"') == TEXTS
    assert actual.stdout.splitlines() == expected.stdout.splitlines()
