"""Tests the suite's calculations with cases that can be checked by hand."""

import unittest
import zlib

import data
import guards
import report
import rows
import tools
import wire
from process import Failed
from rows import Results
from rows import Row


def trial(scenario, server, **figures):
    return {"scenario": scenario, "commit": "abc", "client": "kv bench", "server": server, "figures": figures, "failures": []}


def raw(*trials):
    machine = {"cores": 2, "cpu": "a CPU", "memory": 2**30, "kernel": "6", "disk": "ext4"}
    return {"quick": False, "machine": machine, "trials": list(trials)}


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

    def test_ratio_is_that_of_the_medians_of_the_last_run_of_each_server(self):
        first = raw(trial("puts", "etcd", cpu=[10]), trial("puts", "kv", cpu=[99]))
        second = raw(trial("puts", "kv", cpu=[2, 9]), trial("puts", "kv", cpu=[4]))
        self.assertEqual(Row("", "puts.cpu", "s").values(Results(rows.merge([first, second]))), (10, 4, 0.4))

    def test_sizing_marks_the_sizes_that_were_not_measured(self):
        results = Results(raw(trial("many_keys", "kv", **{"1000000.restart": [1], "10000000.restart": [3]})))
        page = report.page(report.sizing(results))
        self.assertIn("| 10 million | – | – | 3.0 s |", page)
        self.assertIn("| 100 million | – | – | 30 s (calculated) |", page)

    def test_readme_changes_only_between_the_markers(self):
        trials = [trial("puts", "etcd", rate=[10], cpu=[4]), trial("million", "etcd", memory=[2], restart=[8])]
        trials += [trial("puts", "kv", rate=[25], cpu=[1]), trial("million", "kv", memory=[1], restart=[1])]
        readme = report.with_figures("a\n<!-- figures -->\nold\n<!-- /figures -->\nb\n", Results(raw(*trials)))
        figures = r"Measured with `kv bench` on 2 cores, .* serves 2\.5 times .* as fast\."
        self.assertRegex(readme, rf"(?s)^a\n<!-- figures -->\n{figures}\n<!-- /figures -->\nb\n$")

    def test_page_names_the_client_that_measured_the_puts(self):
        older = trial("scale", "kv") | {"client": "benchmark"}
        method = "".join(filter(None, report.method(Results(raw(trial("puts", "kv"), older)))))
        self.assertIn("All loads come from `kv bench`", method)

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
