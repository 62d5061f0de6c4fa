package ceremonycmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestAVersionShowsItsMark(t *testing.T) {
	if got := VersionText(api.KeyVersion{State: api.VersionDisabled, Mark: "x"}); !strings.HasPrefix(got, "disabled with the mark x, ") {
		t.Error(got)
	}
}
