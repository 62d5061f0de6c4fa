package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// NewMembers returns the members of an operator's cluster file that only a node has vouched for.
func (a *App) NewMembers(file *client.ClusterFile) []api.Endpoint {
	if file == nil || file.Operators == nil {
		return nil
	}
	return clusterfile.Without(file.Cluster.Members, clusterfile.Accepted(a.ClusterPath(), file.Cluster))
}

// Accept records that the operator has checked these members.
func (a *App) Accept(file *client.ClusterFile, members []api.Endpoint) error {
	path := a.ClusterPath()
	defer clusterfile.Lock(path)()
	stillNew := clusterfile.Without(a.NewMembers(file), members)
	return clusterfile.WriteAccepted(path, file.Cluster.ID, clusterfile.Without(file.Cluster.Members, stillNew))
}

// keepAccepted writes the accepted members before the cluster file gets those of next. A member stays
// accepted with a key that its accepted key has signed.
func (s *Session) keepAccepted(ctx context.Context, file client.ClusterFile, next []api.Endpoint) error {
	if file.Operators == nil {
		return nil
	}
	path := s.App.ClusterPath()
	return clusterfile.WriteAccepted(path, file.Cluster.ID, s.FollowKeys(ctx, clusterfile.Accepted(path, file.Cluster), next))
}

// SayNew says how new members are accepted, if there are any.
func (a *App) SayNew(members []api.Endpoint) {
	if len(members) > 0 {
		a.Say("note: you have not accepted %s yet: compare the keys with what cluster join printed on those machines, then run nodectl cluster accept",
			NamesOf(members))
	}
}

// NamesOf lists the names of members.
func NamesOf(members []api.Endpoint) string {
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	return strings.Join(names, ", ")
}

// MemberText names a member with its whole key.
func MemberText(m api.Endpoint) string { return fmt.Sprintf("%s, key %.64s", m.Name, m.Fingerprint) }
