package e2e

import (
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// docs/getting-started/tutorial.md works as it is pasted into three terminals.
func TestTutorial(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s, tutorial := newSite(t), readPage(t, "getting-started/tutorial.md")
	first, second, third := s.at("first"), s.at("second"), s.at("third")
	s.narrow = true

	dev := first.start(tutorial.next("nodectl dev")).await(regexp.MustCompile(`(?s)\nready\n.*Ctrl-C to stop\n`))
	tutorial.showsSettled("tutorial-devices", second, tutorial.next("./env"), `node-3`)
	second.run(tutorial.next("key create"))
	second.run(tutorial.next("rm node-3/device"))
	second.run(tutorial.next("key sign"))

	third.start(tutorial.next("nodectl run"))
	tutorial.showsSettled("tutorial-diagnose", second, tutorial.next("diagnose"), `device replace --node node-3`)
	second.repeat("nodectl cluster status", `last\s+used\s+by\s+node-3`) // device replace prints this once it is recorded
	if output := second.run(tutorial.next("device replace")); !regexp.MustCompile(`wipe\s+or`).MatchString(output) {
		t.Errorf("there is no reminder to wipe the old device:\n%s", output)
	}
	second.repeat(tutorial.next("key show"), `version 1 +enabled, on (node-\d, )*node-3`)

	dev.interrupt().result()
	tutorial.shows("tutorial-compare", second.run(tutorial.next("cmp")))
	tutorial.end()
}
