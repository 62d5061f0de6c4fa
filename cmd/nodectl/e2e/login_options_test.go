package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestLoginOptions(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/login_options")
}

func TestWarningsAboutLogins(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/login_warnings")
}

func TestApplyRevivesNoRemovedClient(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/revival")
}

func TestAccessRefusalsNameTheNextStep(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/access_hints")
}
