package clustercmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheVersionRowNamesWhoNeedsTheUpgrade(t *testing.T) {
	t.Parallel()
	members := []api.Member{{Name: "a", ReadsTo: 10}, {Name: "b", ReadsTo: 11}}
	row := describeCommandVersion(api.Status{CommandVersion: 10, Members: members})
	if !strings.HasSuffix(row, "b to 11; still to upgrade: a") {
		t.Error(row)
	}
}
