"""Tests the suite's calculations with cases that can be checked by hand."""

import unittest
import zlib
from argparse import Namespace

import data
import guards
import report
import rows
import suite
import tools
import wire
from process import Failed
from rows import Results
from rows import Row

MACHINE = {"cores": 2, "cpu": "a CPU", "memory": 2**30, "kernel": "6", "disk": "ext4"}


def trial(scenario, server, **figures):
    facts = {"version": "1", "commit": "abc", "date": "today", "profile": "dist", "client": "a client", "machine": MACHINE}
    return {"scenario": scenario, "server": server, "figures": figures, "failures": [], **facts}


def headline(server, rate, cpu):
    return trial("headline", server, **{"put.rate": [rate], "put.cpu": [cpu]})


def raw(*trials):
    return {"quick": False, "trials": list(trials)}


def one_line(text):
    return " ".join(text.split())


class Suite(unittest.TestCase):
    def test_report_of_etcds_tool_counts_only_without_errors(self):
        text = "Summary:\n  Total:\t2.0 secs.\n  Requests/sec:\t50.5\n"
        self.assertEqual(tools.parse_etcd_report(text), {"rate": 50.5})
        with self.assertRaisesRegex(Failed, "too many requests"):
            tools.parse_etcd_report(text + "Error distribution:\n  [2]\tetcdserver: too many requests\n")

    def test_messages_come_back(self):
        message = wire.put(b"k" * 200, b"v", -1)
        self.assertEqual(wire.parse(message), {1: [b"k" * 200], 2: [b"v"], 3: [2**64 - 1]})

    def test_transactions_put_the_numbered_keys_with_incompressible_values(self):
        for first, size in ((0, 100), (99_999_980, 4096)):
            operations = wire.parse(data.names().transaction(first, 20, size))[2]
            puts = [wire.parse(wire.parse(operation)[2][0]) for operation in operations]
            self.assertEqual([put[1][0] for put in puts], [data.names().key(first + it) for it in range(20)])
            values = b"".join(put[2][0] for put in puts)
            self.assertEqual(len(values), 20 * size)
            self.assertGreaterEqual(len(zlib.compress(values)), len(values))

    def test_keys_of_one_app_are_distinct(self):
        numbers = range(data.APPS - 1, data.MAX_KEYS, data.APPS)
        self.assertEqual(len(set(map(data.names().key, numbers))), len(numbers))

    def test_each_kubernetes_value_is_new(self):
        values = [new() for new in data.kubernetes_objects(64).values() for _ in range(2)]
        self.assertEqual(len(set(values)), 128)

    def test_winner_follows_the_direction_of_the_measure(self):
        results = Results(raw(trial("puts", "etcd", x=[1]), trial("puts", "kv", x=[2])))
        self.assertEqual([Row("", "puts.x", unit).etcd_wins(results) for unit in ("s", "/s")], [True, False])

    def test_ratio_is_that_of_the_medians_of_the_last_run(self):
        first = raw(trial("puts", "etcd", cpu=[77]), trial("puts", "kv", cpu=[99]))
        second = raw(trial("puts", "etcd", cpu=[10]), trial("puts", "kv", cpu=[2, 9]), trial("puts", "kv", cpu=[4]))
        self.assertEqual(Row("", "puts.cpu", "s").values(Results(rows.merge([first, second]))), (10, 4, 0.4))

    def test_no_ratio_compares_two_runs(self):
        runs = [raw(trial("puts", "etcd", cpu=[10])), raw(trial("puts", "kv", cpu=[4]))]
        self.assertEqual(Row("", "puts.cpu", "s").values(Results(rows.merge(runs))), (None, 4, None))

    def test_sizing_marks_the_sizes_that_were_not_measured(self):
        results = Results(raw(trial("many_keys", "kv", **{"1000000.restart": [1], "10000000.restart": [3]})))
        page = report.page(report.sizing(results))
        self.assertIn("| 10 million | – | – | 3.0 s |", page)
        self.assertIn("| 100 million | – | – | 30 s (calculated) |", page)

    def test_readme_changes_only_between_the_markers(self):
        trials = [headline("etcd", 10, 4), trial("million", "etcd", memory=[2], restart=[8])]
        trials += [headline("kv", 25, 1), trial("million", "kv", memory=[1], restart=[1])]
        readme = report.with_figures("a\n<!-- figures -->\nold\n<!-- /figures -->\nb\n", Results(raw(*trials)))
        figures = r"Measured with a client on 2 cores, .* serve 2\.5 times .* 25 % .* 50 % .* 8\.0 times as fast\."
        self.assertRegex(one_line(readme), rf"^a <!-- figures --> {figures} <!-- /figures --> b$")

    def test_headline_says_which_binary_was_measured(self):
        cases = [
            ([headline("kv", 25, 1)], "The build profile is `dist`."),
            ([headline("kv", 25, 1) | {"profile": "quick"}], "That is the binary of `make run`."),
            ([headline("kv", 25, 1), headline(rows.MAKE_RUN, 20, 2)], "`make run` reaches 2.0 times and 50 %."),
        ]
        for trials, sentence in cases:
            self.assertIn(sentence, report.headline_text(Results(raw(headline("etcd", 10, 4), *trials))))

    def test_known_range_includes_the_measured_machine(self):
        trials = [headline("etcd", 10, 4), headline("kv", 25, 1), headline(rows.MAKE_RUN, 15, 2)]
        text = one_line(report.headline_text(Results(raw(*trials))))
        self.assertIn("1.5 to 3.0 times etcd's puts, with 26 to 50 %", text)

    def test_overview_shows_the_puts_of_the_headline(self):
        trials = [headline("etcd", 100, 4), headline("kv", 250, 1), trial("puts", "etcd", rate=[100]), trial("puts", "kv", rate=[900])]
        chart = report.charts(Results(raw(*trials)))["overview"]
        self.assertIn("250/s", chart)
        self.assertNotIn("900/s", chart)

    def test_each_table_names_its_own_run(self):
        other = {"client": "another", "commit": "def", "profile": "release", "machine": MACHINE | {"cpu": "a new CPU"}}
        results = Results(rows.merge([raw(trial("puts", "kv", rate=[111])), raw(trial("reads", "kv", rate=[222]) | other)]))
        page = one_line(report.page(report.comparison(results, rows.LOOPBACK)))
        self.assertRegex(page, "111/s.*a client.*abc.*`dist`.*a CPU.*222/s.*another.*def.*`release`.*a new CPU")

    def test_missing_benchmark_is_an_error(self):
        for etcd in (None, "/missing/etcd"):
            with self.assertRaisesRegex(SystemExit, "needs etcd's benchmark"):
                suite.Run(Namespace(kv="kv", etcd=etcd, benchmark=None, only=suite.selection("headline")))

    def test_allocations_for_turns_are_not_counted(self):
        text = "\n".join([
            "fn=(1) work", "cfn=(2) __rustc::__rust_alloc", "calls=3 0", f"fn=(3) {guards.BY_THE_CLOCK}", "cfn=(2)", "calls=4 0",
            "fn=(2)", "cfn=(4) mi_malloc_aligned", "calls=7 0",
        ])
        self.assertEqual(guards.allocations(text), 3)

    def test_allocations_are_counted_from_outside_the_allocator(self):
        text = "\n".join([
            "fn=(1) work", "cfn=(2) mi_malloc_aligned", "calls=3 0", "1 30", "cfn=(3) mi_free", "calls=9 0", "1 9",
            "fn=(2)", "cfn=(4) mi_malloc", "calls=5 0", "1 50", "fn=(5) other", "cfn=(2)", "calls=2 0", "1 20",
        ])
        self.assertEqual(guards.allocations(text), 5)


if __name__ == "__main__":
    unittest.main()
