package dkekcmd

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// withSocketSession calls fn with a session on the local node's Unix socket. fn writes or enters the files of a
// ceremony of one of these kinds, and fails unless that ceremony is approved. If it is still collecting approvals,
// withSocketSession waits for them, or with --no-wait prints its ID instead of calling fn.
func withSocketSession(
	a *cli.App, c *cobra.Command, kinds []fsm.CeremonyKind, fn func(context.Context, *cli.Session) error,
) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	ceremony, _, err := findFileCeremony(ctx, s, kinds)
	awaitsApproval := ceremony.State == api.CeremonyOpen
	switch {
	case err != nil:
		return err
	case awaitsApproval && cli.HasNoWait(c):
		return a.PrintCeremony(ceremony)
	case awaitsApproval:
		if _, err := approvecmd.AwaitApproval(ctx, s, ceremony); err != nil {
			return err
		}
	}
	return fn(ctx, s)
}

// findFileCeremony returns the unfinished ceremony of one of these kinds that writes or reads files, and its request.
// The request is nil if there is no such ceremony.
func findFileCeremony(
	ctx context.Context, s *cli.Session, kinds []fsm.CeremonyKind,
) (api.Ceremony, *fsm.CeremonyRequest, error) {
	list, err := s.Client.CeremonyList(ctx, api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if err != nil {
		return api.Ceremony{}, nil, err
	}
	for _, listed := range list.Ceremonies {
		hasKind := slices.ContainsFunc(kinds, func(kind fsm.CeremonyKind) bool { return listed.Kind == kind.String() })
		if !hasKind || listed.Outcome != "" {
			continue
		}
		ceremony, err := approvecmd.FindCeremony(ctx, s, listed.ID)
		if err != nil {
			return api.Ceremony{}, nil, err
		}
		request, err := fsm.ParseCeremonyRequest(ceremony.Open)
		if err != nil {
			return api.Ceremony{}, nil, err
		}
		if request.Plan != nil && len(request.Files) == 0 { // it deals shares without reading files
			continue
		}
		return ceremony, request, nil
	}
	return api.Ceremony{}, nil, nil
}
