package cli

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestAKeyThatARevertedLogHasLostIsWarnedOf(t *testing.T) {
	foreign, lost := api.AsideObject{Label: "foreign"}, api.AsideObject{Label: "db@2", Incarnation: 1}
	if got := OnlyCopyWarning("a", []api.AsideObject{foreign, lost}); !strings.Contains(got, `"db@2"`) {
		t.Errorf("got %q", got)
	}
}
