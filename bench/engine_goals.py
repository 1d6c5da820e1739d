"""The nghttp2 engine as a multiple of etcd, beside its targets: unary calls, and a fleet of 1,200 clients."""

from bench import fleet, stock_calls
from bench.results import Benchmark, Measurement, at_most, divide_by_median

PODS = 1_200
MAX_RATIOS_TO_ETCD = {
    "idle CPU, % of a core": 0.41,
    "memory, MB": 0.42,
    "CPU of a deploy, s": 0.30,
    "50 flags reach all, s": 0.22,
    "one flag reaches all, ms": 0.8,
    "a server is killed: all are current, s": 2.0,
}


def run(runs: int) -> list[Measurement]:
    lines = stock_calls.compare_engine_with_etcd(3 * runs)
    flags = f"-pods={PODS}", "-phases=idle,flags,deploy,killed"
    pairs = [(fleet.run_fleet("nghttp2", *flags), fleet.run_fleet("etcd", *flags)) for _ in range(runs)]
    for name, most in MAX_RATIOS_TO_ETCD.items():
        own, etcd = ([figures[name] for figures in side if figures] for side in zip(*pairs, strict=True))
        lines += [
            Measurement(name, "", own, who="nghttp2"),
            Measurement(name, "", etcd, who="etcd"),
            Measurement(name.rpartition(",")[0], "x etcd", divide_by_median(own, etcd), at_most(most), who="nghttp2"),
        ]
    return lines


BENCHMARK = Benchmark("engine-goals", "the nghttp2 engine beside etcd: unary calls, and 1,200 clients", run)
