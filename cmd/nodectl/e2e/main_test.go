package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

func TestMain(m *testing.M) {
	proctest.Main(m, proctest.BuildSetting("-tags"))
}
