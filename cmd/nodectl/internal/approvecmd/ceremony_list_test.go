package approvecmd

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestAWatchPrintsEachOnceThroughAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		outage, removed := &api.Error{Code: api.CodeNoQuorum}, &api.Error{Code: api.CodeForbidden}
		one, two := api.Ceremony{ID: "c1", Reason: "two\nlines"}, api.Ceremony{ID: "c2"}
		steps := []struct {
			after uint64
			list  api.Ceremonies
			err   error
		}{
			{list: api.Ceremonies{Ceremonies: []api.Ceremony{one}, Newest: 5}},
			{after: 5, err: outage}, {err: outage}, {},
			{list: api.Ceremonies{Ceremonies: []api.Ceremony{two, one}, Newest: 7}},
			{after: 7, err: removed},
		}
		var out, said strings.Builder
		err := watch(context.Background(), &cli.App{Streams: cli.Streams{Out: &out, Err: &said}}, func(q api.CeremonyListQuery) (api.Ceremonies, error) {
			step := steps[0]
			if steps = steps[1:]; q.After != step.after {
				t.Errorf("%d steps before the end it waits after %d, want %d", len(steps), q.After, step.after)
			}
			return step.list, step.err
		})
		lines := strings.Split(strings.TrimSpace(out.String()), "\n")
		if !errors.Is(err, removed) || len(lines) != 2 || !strings.HasPrefix(lines[1], "c2") || strings.Count(said.String(), "warning") != 1 {
			t.Errorf("%v\n%s%s", err, &out, &said)
		}
	})
}

func TestAColonStandsOnlyBeforeAReason(t *testing.T) {
	for reason, want := range map[string]string{"": "sign k", "release": "sign k: release"} {
		if got := purpose(api.Ceremony{Action: "sign", Key: "k", Reason: reason}); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestAPermitNamesItsKeyOnce(t *testing.T) {
	c := api.Ceremony{Kind: fsm.CeremonyPermit.String(), Action: "rotate key release", Key: "release"}
	if got := purpose(c); got != c.Action {
		t.Errorf("%q, want %q", got, c.Action)
	}
}
