"""Annotate as many texts as the argument says with a blank spaCy pipeline, and print each document as JSON."""

import json
import multiprocessing
import sys

import spacy


def main(count):
    pipeline = spacy.blank("en")
    pipeline.add_pipe("sentencizer")
    pipeline.add_pipe("entity_ruler").add_patterns([{"label": "CITY", "pattern": "São Paulo"}])
    texts = [f"Parcel no{number} hasn't left São Paulo. It weighs {number}kg." for number in range(count)]
    with multiprocessing.Pool(2) as pool:
        documents = pool.map(pipeline, texts)
    for document in documents:
        # Only a worker's vocabulary has seen these words.
        norms = [token.norm_ for token in document]
        print(json.dumps(document.to_json() | {"norms": norms}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
