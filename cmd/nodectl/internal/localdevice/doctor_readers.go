package localdevice

import (
	"context"
	"errors"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
)

// HostEnvOrDefault returns the given surroundings, or those of this machine.
func HostEnvOrDefault(a *cli.App, given *HostEnv) HostEnv {
	if given != nil {
		return *given
	}
	groups, _ := os.Getgroups() // without groups, no group lets this user access anything
	return HostEnv{
		Root: "/", Hardware: drivers.HasHardware, Uid: os.Geteuid(), Gids: append(groups, os.Getegid()), Getenv: a.Getenv,
		Readers: readersHere, Tokens: drivers.Tokens,
	}
}

// readersHere lists the readers of this machine.
func readersHere(ctx context.Context) ([]Reader, error) {
	found, err := drivers.Readers(ctx)
	if err != nil {
		return nil, err
	}
	list := make([]Reader, len(found))
	for i, r := range found {
		list[i] = DescribeReader(r)
	}
	return list, nil
}

// DescribeReader converts a reader for display. If another program uses the card, its type is known
// from its answer to reset.
func DescribeReader(r pcsc.Reader) Reader {
	shown := Reader{Name: r.Name, Serial: r.Serial}
	switch {
	case r.SmartCardHSM:
		shown.Card = SmartCardHSM
	case !r.Occupied:
		return shown
	case errors.Is(r.Err, hsm.ErrUnsupported):
		shown.Card = "other"
		return shown
	case r.LooksRight():
		shown.Card = SmartCardHSM
	default:
		shown.Card = "other"
	}
	if r.Err != nil {
		shown.Why, shown.Fix = r.Err.Error(), DeviceHint(r.Err)
	}
	var failed *pcsc.Error
	if errors.As(r.Err, &failed) && failed.Remedy() != "" {
		shown.Why, shown.Fix = strings.TrimSuffix(shown.Why, ": "+failed.Remedy()), failed.Remedy()
	}
	return shown
}

// readerHint is the hint for readers that cannot be listed.
func readerHint(err error) string {
	if hint := DeviceHint(err); hint != "" {
		return hint
	}
	return "systemctl restart pcscd.socket"
}
