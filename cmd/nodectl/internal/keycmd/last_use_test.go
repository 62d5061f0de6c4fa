package keycmd

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestUseReportSaysWhatIsNotKnown(t *testing.T) {
	noRoute := &api.Error{Code: api.CodeNotFound, Message: "there is no such route"}
	for want, r := range map[string]LastUseReport{
		"used on a, b: no response":                   NewLastUseReport("k", api.LastUses{Silent: []string{"a", "b"}}, nil),
		"used on c: releases up to 0.3.0":             NewLastUseReport("k", api.LastUses{Older: []string{"c"}}, nil),
		"this node's release does not record key use": NewLastUseReport("k", api.LastUses{}, noRoute),
		"cannot check when k was last used":           NewLastUseReport("k", api.LastUses{}, context.DeadlineExceeded),
		"and 2 other versions":                        NewLastUseReport("k", api.LastUses{Used: make([]api.LastUse, maxListedVersions+2)}, nil),
	} {
		if !r.Warns || !strings.Contains(strings.Join(r.Lines, "\n"), want) {
			t.Errorf("%+v, want a warning with %q", r, want)
		}
	}
}
