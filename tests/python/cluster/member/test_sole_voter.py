"""A sole voter has nobody to wait for."""

import coterie


def test_a_restarted_sole_voter_serves_before_its_election_timeout(tmp_path):
    options = {"listen": "127.0.0.1:0", "election_timeout": 600, "timeout": 60, "segment_bytes": 1 << 20}
    for start in (1, 2, 3):
        with coterie.Member("a", data_dir=tmp_path, **options) as member:
            member.kv[f"start {start}"] = ""
            assert member.kv.count() == member.status().term == start
