package dkekcmd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// warnOfResetSharing warns if a reshare replaces the current holders or threshold only because request omits them.
// A failed query suppresses the warning, and is left for the reshare itself to report.
func warnOfResetSharing(ctx context.Context, s *cli.Session, request api.ReshareRequest) {
	status, err := s.ClusterStatus(ctx)
	if err != nil || len(request.At) > 0 { // shares come from files if the current holders are lost
		return
	}
	policy, err := s.PolicyShow(ctx)
	if err != nil {
		return
	}
	if flags := flagsToKeepSharing(status, fsm.Policy{Threshold: policy.Threshold}, request); flags != nil {
		s.App.Infof("warning: this reshare uses the default holders or threshold, which differ from the current ones. "+
			"That is right for a new member; otherwise, to keep those, run nodectl dkek reshare with %s",
			strings.Join(flags, " "))
	}
}

// flagsToKeepSharing returns the flags that request is missing to retain the current holders and threshold.
func flagsToKeepSharing(status api.Status, policy fsm.Policy, request api.ReshareRequest) (flags []string) {
	current := status.DKEK
	for _, m := range status.Members {
		if slices.ContainsFunc(current.Holders, func(h api.ShareHolder) bool { return h.Node == m.ID }) {
			flags = append(flags, "--holder "+m.Name)
		}
	}
	if len(request.Holders) > 0 || len(flags) == len(status.Members) {
		flags = nil
	}
	if request.Threshold == 0 && current.Threshold > policy.LeastThreshold(len(current.Holders)) {
		flags = append(flags, fmt.Sprintf("--threshold %d", current.Threshold))
	}
	return flags
}
