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
		"uses at a, b are not known: there was no answer": NewLastUseReport("k", api.LastUses{Silent: []string{"a", "b"}}, nil),
		"uses at c are not known: releases up to 0.3.0":   NewLastUseReport("k", api.LastUses{Older: []string{"c"}}, nil),
		"this node's release does not record them":        NewLastUseReport("k", api.LastUses{}, noRoute),
		"the uses of k are not known":                     NewLastUseReport("k", api.LastUses{}, context.DeadlineExceeded),
		"and 2 other versions":                            NewLastUseReport("k", api.LastUses{Used: make([]api.LastUse, maxListedVersions+2)}, nil),
	} {
		if !r.Warns || !strings.Contains(strings.Join(r.Lines, "\n"), want) {
			t.Errorf("%+v, want a warning with %q", r, want)
		}
	}
}
