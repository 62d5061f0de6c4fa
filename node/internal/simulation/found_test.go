package simulation_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/mutant"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

type knownFault struct {
	name    string
	seed    uint64 // where the search begins. It found the fault once, but new actions change what a seed does
	action  string // the search skips seeds that draw this action less than twice; "" skips none
	failure string // a regular expression for the detail
}

// knownFaults were in the product once. Each has a section in dev/mutant/testdata that puts it back, within
// one function.
var knownFaults = []knownFault{
	{"last_card", 2474, "pull devices", "while no other one could serve"},
	{"locked_key", 1054, "", "does not warn that nobody can use"},
	{"deleted_newest", 1101, "delete the newest version", "key.rotate: wrong_state: .* the newest version"},
	{"fixed_copies", 123, "remove a member", "this advice does not help a key that exists"},
	{"stolen_called_former", 53, "refill all devices", "has the DKEK in force, and the warning about it is"},
	{"advice_in_rekey", 37, "lose a majority", "and a new backup would save"},
	{"escrow_opens_no_backup", 6, "take one step of a rekey", "they do not open its keys"},
	{"rebuild_forgets_older", 121, "lose all machines", "not shown as older"},
}

// mixedFaults are searched for in mixed clusters. Each row of the protections has one in which the status hides a loss.
var mixedFaults = []knownFault{
	{"last_device", 11, "", "is removed with the last device"},
	{"hidden_key", 7, "", "key_devices is good .* work nowhere"},
	{"hidden_failure", 3, "", "failures is good .* can be lost"},
	{"hidden_sink", 7, "", "required_sinks is good .* has none"},
	{"hidden_port", 7, "", "transit_port is good .* has none"},
	{"hidden_scratch", 23, "", "scratch_devices is good .* has none"},
	{"hidden_leaver", 39, "", "dkek_access is good .*has left: true"},
	{"hidden_download", 23, "", "backups is good .* no file has"},
	{"hidden_plan", 31, "", "plans is good .* the last plan has stopped"},
}

// possibleIn says, for the faults that only some clusters can have, which those are. The search skips the others.
var possibleIn = map[string]func(setup) bool{
	"last_card": func(s setup) bool { return s.cards && !s.hosted },
}

// searchTime is less than the time that make mutants gives a test.
const searchTime = 5 * time.Minute

// Under a mutant, a subtest runs one seed after the other, and fails when its fault shows. Other failures do not count.
// Without a mutant there is nothing to search for.
func TestKnownFaultsAreFound(t *testing.T) {
	testtier.Slowest(t)
	for _, fault := range slices.Concat(knownFaults, mixedFaults) {
		t.Run(fault.name, func(t *testing.T) {
			shows, needed := regexp.MustCompile(fault.failure), func(a action) bool { return a.name == fault.action }
			if fault.action != "" && len(those(actions(), needed)) == 0 {
				t.Fatalf("there is no action %q", fault.action)
			}
			end, runs := time.Now().Add(searchTime), 0
			for seed := fault.seed; os.Getenv(mutant.EnvVar) != "" && time.Now().Before(end); seed++ {
				s := draw(seed)
				if slices.Contains(mixedFaults, fault) {
					if s = drawAll(seed); !s.setup.mixed {
						continue
					}
				}
				if fault.action != "" && len(those(s.steps, func(s step) bool { return needed(s.action) })) < 2 {
					continue
				}
				if possible := possibleIn[fault.name]; possible != nil && !possible(s.setup) {
					continue
				}
				runs++
				if o := s.run(t); o.failure != nil && shows.MatchString(o.failure.detail) {
					t.Fatalf("seed %d, run %d: %s\n%s", seed, runs, o.failure.detail, strings.Join(o.story, "\n"))
				} else if o.failure != nil {
					t.Logf("seed %d has another failure: %s", seed, o.failure.detail)
				}
			}
		})
	}
}
