//go:build rig

package rig

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"time"
)

// rigReport is the environment variable for the file of a report, if one is wanted.
const rigReport = "KEYCUSTODIAN_RIG_REPORT"

// report writes the results of a run, if a report is wanted.
func (r *rig) report(took time.Duration, versions int) {
	r.T.Helper()
	path := os.Getenv(rigReport)
	if path == "" || r.T.Failed() {
		return
	}
	commit, err := exec.Command("git", "describe", "--always", "--dirty", "--abbrev=12").Output()
	if err != nil {
		r.T.Fatal(err)
	}
	var b bytes.Buffer
	fmt.Fprintf(&b, `# What the rig was put through

Five nodes in %v, each with a device of kind
%s, on a machine of %d processors, while clients made, used, rotated, disabled and
deleted keys. Written by the run itself:

    make rig-up rig-soak

| | |
|---|---|
| commit | %s |
| seed | %d |
| time | %v |
| faults | %d |
| requests | %d |
| changes acknowledged | %s |
| uses answered | %d |
| refusals and silence, by cause | %s |
| acknowledged versions at the end, each proven at every node | %d |
| a blank card has all of them after | %.1f s |
| **acknowledged keys lost** | **0** |
| **secrets found** on disks and in logs, of %d sought, the DKEK among them | **0** |

The histories of keys that several clients fought over were linearizable, and every signature
was explained by a state of its key that was not too old (porcupine, and the rule of `+"`stale-for`"+`).

The longest time without a successful signature, and without a new key, is that of a client which
knows all five nodes and asks one after the other; *well again* is when every node uses keys, hears
from a majority and knows of no key on too few devices, by the policy. The worst of each kind of fault:

| fault | times | no signature for | no new key for | well again after |
|---|---:|---:|---:|---:|
`, r.machines, r.device, runtime.NumCPU(), strings.TrimSpace(string(commit)), r.seed,
		took.Round(time.Second), len(r.tolls), r.l.Requests, counted(r.l.Acts), r.l.Signed,
		counted(r.l.Refused), versions, r.filled.Seconds(), r.sought)
	worst := map[string]toll{}
	times := map[string]int{}
	for _, one := range r.tolls {
		w := worst[one.name]
		worst[one.name] = toll{one.name, "", max(w.well, one.well), max(w.sign, one.sign), max(w.make, one.make)}
		times[one.name]++
	}
	for _, name := range slices.Sorted(maps.Keys(worst)) {
		w := worst[name]
		fmt.Fprintf(&b, "| %s | %d | %.2f s | %.2f s | %.0f s |\n", name, times[name], w.sign.Seconds(), w.make.Seconds(), w.well.Seconds())
	}
	if err := os.WriteFile(path, b.Bytes(), 0o644); err != nil {
		r.T.Fatal(err)
	}
}

// counted lists names with their counts.
func counted[K ~string](counts map[K]int) string {
	var all []string
	for _, what := range slices.Sorted(maps.Keys(counts)) {
		all = append(all, fmt.Sprintf("%s %d", what, counts[what]))
	}
	return strings.Join(all, ", ")
}
