package httpapi

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// divergedHostStateName is the name under which the state in a host's log is offered in place of a backup file.
const divergedHostStateName = "state in the host program's log"

// describeHostForRestore is like [Server.describeHost], but adds what the operators need to plan a restore.
func (s *Server) describeHostForRestore(ctx context.Context) *api.HostLog {
	log, isMember := s.node.HostLog()
	ctx, cancel := context.WithTimeout(ctx, requestTimeout/4)
	defer cancel()
	isRolledBack := isMember && log.IsRolledBack(ctx) // first, because it catches up with the log
	h := s.describeHost()
	if h == nil {
		return nil
	}
	h.RolledBack = isRolledBack
	if keys, ok := hostlog.DataKeysOf(hostlog.AttachedLog(s.parts.Replica)); ok {
		for _, number := range slices.Sorted(maps.Keys(keys.CountByVersion())) {
			h.WrappingVersions = append(h.WrappingVersions, fmt.Sprintf("%s@%d", keys.KeyName(), number))
		}
	}
	return h
}
