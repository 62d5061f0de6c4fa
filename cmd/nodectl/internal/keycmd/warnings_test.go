package keycmd

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestADeletionWarnsOfDataKeys(t *testing.T) {
	call := func(_ context.Context, _ string, _, response any) error {
		if key, ok := response.(*api.Key); ok {
			*key = api.Key{Name: "rows", Newest: 5, Versions: []api.KeyVersion{
				{Number: 1, State: api.VersionDestroyed, DataKeys: 100},
				{Number: 2, State: api.VersionPending, DataKeys: 1},
				{Number: 3, State: api.VersionEnabled},
				{Number: 4, State: api.VersionDisabled, DataKeys: 2},
				{Number: 5, State: api.VersionEnabled, DataKeys: 4},
			}}
		}
		return nil
	}
	for ref, want := range map[string]string{
		"rows@3":   "",
		"rows@1-3": "",
		"rows@4":   "rows@4 still wraps 2 data keys",
		"rows@3-4": "rows@3-4 still wraps 2 data keys",
		"rows@5":   "rows@5 still wraps 4 data keys",
		"rows":     "",
	} {
		got := strings.Join(DescribeDeletionEffects(t.Context(), call, ref), "\n")
		if !strings.Contains(got, want) || (want == "" && got != "") {
			t.Errorf("%s: got %q, want %q", ref, got, want)
		}
	}
}

func TestTheWarningOfASingleDeviceGivesTheRemedy(t *testing.T) {
	var stderr strings.Builder
	app := &cli.App{Streams: cli.Streams{Err: &stderr}, Getenv: func(string) string { return "" }}
	warnIfSingleEligibleDevice(app, api.Key{Name: "k", Versions: []api.KeyVersion{{Number: 1, Homes: []string{"a"}}}})
	for _, want := range []string{"only the device of a can hold k@1", "give a second node such a device"} {
		if !strings.Contains(stderr.String(), want) {
			t.Errorf("no %q in\n%s", want, &stderr)
		}
	}
}
