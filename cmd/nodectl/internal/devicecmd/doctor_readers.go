package devicecmd

import (
	"cmp"
	"context"
	"errors"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
)

// HostEnvOrDefault returns *given, or the real environment of this host if given is nil.
func HostEnvOrDefault(a *cli.App, given *HostEnv) HostEnv {
	if given != nil {
		return *given
	}
	groups, _ := os.Getgroups() // on failure, assume no supplementary groups
	return HostEnv{
		Root: "/", Hardware: drivers.HasHardware, Uid: os.Geteuid(), Gids: append(groups, os.Getegid()),
		Getenv: a.Getenv, Readers: listLocalReaders, Tokens: drivers.Tokens, RunAsNode: runAsNode,
	}
}

// listLocalReaders lists the readers of this machine.
func listLocalReaders(ctx context.Context) ([]Reader, error) {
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

// DescribeReader converts a reader for display. If the card cannot be queried, as when another program is
// using it, its type is inferred from its answer to reset (ATR).
func DescribeReader(r pcsc.Reader) Reader {
	reader := Reader{Name: r.Name, Serial: r.Serial}
	switch {
	case r.SmartCardHSM:
		reader.Card = SmartCardHSM
	case !r.Occupied:
		return reader
	case errors.Is(r.Err, hsm.ErrUnsupported): // a card of another type, which needs no error message
		reader.Card = "other"
		return reader
	case r.LooksRight(): // the ATR is that of a SmartCard-HSM
		reader.Card = SmartCardHSM
	default:
		reader.Card = "other"
	}

	if r.Err != nil {
		reader.Why, reader.Fix = r.Err.Error(), localdevice.DeviceHint(r.Err)
	}
	// The message of a PC/SC error may end with advice. Move the advice to Fix, so that it is shown only once.
	var pcscErr *pcsc.Error
	if errors.As(r.Err, &pcscErr) && pcscErr.Remedy() != "" {
		reader.Why, reader.Fix = strings.TrimSuffix(reader.Why, ": "+pcscErr.Remedy()), pcscErr.Remedy()
	}
	return reader
}

// readerHint returns the hint for a failure to list the readers.
func readerHint(err error) string {
	return cmp.Or(localdevice.DeviceHint(err), "systemctl restart pcscd.socket")
}
