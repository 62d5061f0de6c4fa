package dkekcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// withSocketSession calls fn with a session on the local node's Unix socket. fn writes or enters the files of a
// ceremony of the given kind, and fails unless that ceremony is approved. If it is still collecting approvals,
// withSocketSession waits for them, or with --no-wait prints its ID instead of calling fn.
func withSocketSession(
	a *cli.App, c *cobra.Command, kind fsm.CeremonyKind, fn func(context.Context, *cli.Session) error,
) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	open, found, err := findOpenFileCeremony(ctx, s, kind)
	switch {
	case err != nil:
		return err
	case found && cli.HasNoWait(c):
		return a.PrintCeremony(open)
	case found:
		if _, err := ceremonycmd.AwaitApproval(ctx, s, open); err != nil {
			return err
		}
	}
	return fn(ctx, s)
}

// findOpenFileCeremony returns a ceremony of the given kind that writes or reads files and is collecting approvals.
func findOpenFileCeremony(ctx context.Context, s *cli.Session, kind fsm.CeremonyKind) (api.Ceremony, bool, error) {
	list, err := s.Client.CeremonyList(ctx, api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if err != nil {
		return api.Ceremony{}, false, err
	}
	for _, listed := range list.Ceremonies {
		if listed.Kind != kind.String() || listed.State != api.CeremonyOpen {
			continue
		}
		ceremony, err := ceremonycmd.FindCeremony(ctx, s, listed.ID)
		if err != nil {
			return api.Ceremony{}, false, err
		}
		request, err := fsm.ParseCeremonyRequest(ceremony.Open)
		if err != nil {
			return api.Ceremony{}, false, err
		}
		if request.Plan != nil && len(request.Files) == 0 { // it deals shares without reading files
			continue
		}
		return ceremony, true, nil
	}
	return api.Ceremony{}, false, nil
}
