package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// docs/getting-started/tutorial.md works as it is pasted into three terminals.
func TestTutorial(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s, tutorial := newSite(t), readPage(t, "getting-started/tutorial.md")
	first, second, third := s.at("first"), s.at("second"), s.at("third")

	dev := first.start(tutorial.next("nodectl dev")).await(regexp.MustCompile(`(?m)^ready$`))
	for _, step := range []string{"./env", "key create", "rm node-3/device", "key sign"} {
		second.run(tutorial.next(step))
	}
	third.start(tutorial.next("nodectl run"))
	second.repeat(tutorial.next("diagnose"), `device replace --node node-3`)
	second.run(tutorial.next("device replace"))
	second.repeat(tutorial.next("key show"), `version 1 +enabled, on (node-\d, )*node-3`)
	dev.interrupt().result()
	if said := second.run(tutorial.next("cmp")); !strings.Contains(said, "same key, same signature") {
		t.Errorf("the signatures are not compared:\n%s", said)
	}
	tutorial.end()
}
