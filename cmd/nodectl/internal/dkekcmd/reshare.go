package dkekcmd

import (
	"context"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// warnOfAddedHolders warns if a reshare gives shares to further members only because request names no holders.
// A failed query suppresses the warning, and is left for the reshare itself to report.
func warnOfAddedHolders(ctx context.Context, s *cli.Session, request api.ReshareRequest) {
	if len(request.Holders) > 0 || len(request.At) > 0 { // shares come from files if the current holders are lost
		return
	}
	status, err := s.ClusterStatus(ctx)
	if err != nil {
		return
	}
	var flags []string
	for _, m := range status.Members {
		if slices.ContainsFunc(status.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == m.ID }) {
			flags = append(flags, "--holder "+m.Name)
		}
	}
	if len(flags) > 0 && len(flags) < len(status.Members) {
		s.App.Infof("warning: this reshare gives a share to every member, although some have none now. That is "+
			"right for a new member; otherwise, to keep the current holders, run nodectl dkek reshare with %s",
			strings.Join(flags, " "))
	}
}
