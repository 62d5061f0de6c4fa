package e2e

import (
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// docs/getting-started/install.md states what the standard package's nodectl reports about its build. The nodectl of the
// other tests does not wipe the stack and heap, so this test compiles its own.
func TestInstallPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s, install := newSite(t), readPage(t, "getting-started/install.md")
	machine := s.at("a")
	mustRun(t, `GOEXPERIMENT=runtimesecret go build -buildvcs=false -tags= "$1" -ldflags='-s -w' -o "$2" ..`,
		proctest.Trimpath(), machine.path("built/nodectl"))
	output := machine.run("PATH=$PWD/built:$PATH\n" + install.find("nodectl version"))
	if !regexp.MustCompile(`hardware drivers +no, .*\nwipes stack and heap +yes`).MatchString(output) {
		t.Errorf("nodectl version does not describe the standard package:\n%s", output)
	}
}
