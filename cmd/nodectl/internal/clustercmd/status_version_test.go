package clustercmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheVersionRowNamesWhoNeedsTheUpgrade(t *testing.T) {
	t.Parallel()
	row := versionRow(api.Status{CommandVersion: 10, Members: []api.Member{{Name: "a", ReadsTo: 10}, {Name: "b", ReadsTo: 11}}})
	if !strings.HasSuffix(row, "b to 11; still to upgrade: a") {
		t.Error(row)
	}
}
