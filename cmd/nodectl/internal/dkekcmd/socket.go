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
// ceremony of the given kind, and fails unless that ceremony is approved. With --wait, fn is called after the approval.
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
	if wait, _ := c.Flags().GetBool("wait"); wait {
		if err := awaitFileCeremony(ctx, s, kind); err != nil {
			return err
		}
	}
	return fn(ctx, s)
}

// awaitFileCeremony waits for the approval of the ceremony of the given kind that writes or reads files. It returns
// immediately if no such ceremony is collecting approvals.
func awaitFileCeremony(ctx context.Context, s *cli.Session, kind fsm.CeremonyKind) error {
	list, err := s.Client.CeremonyList(ctx, api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if err != nil {
		return err
	}
	for _, listed := range list.Ceremonies {
		if listed.Kind != kind.String() || listed.State != api.CeremonyOpen {
			continue
		}
		ceremony, err := ceremonycmd.FindCeremony(ctx, s, listed.ID)
		if err != nil {
			return err
		}
		request, err := fsm.ParseCeremonyRequest(ceremony.Open)
		if err != nil {
			return err
		}
		if request.Plan != nil && len(request.Files) == 0 { // it deals shares without reading files
			continue
		}
		_, err = ceremonycmd.AwaitApproval(ctx, s, ceremony)
		return err
	}
	return nil
}
