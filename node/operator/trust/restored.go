package trust

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
)

// FollowOperatorChanges is like [Store.RefreshOperators], but takes the signed changes from the caller instead of a
// node. It skips the records up to the pinned set.
func (s *Store) FollowOperatorChanges(ctx context.Context, records []api.GovernRecord) error {
	pinned, err := s.pinnedOperators()
	if err != nil {
		return err
	}
	var chain api.GovernChain
	for _, record := range records {
		if record.Number > pinned.Number {
			chain.Records = append(chain.Records, record)
		}
	}
	_, err = s.followChain(ctx, pinned, chain)
	return err
}

// PinRestored moves the cluster file into the incarnation of a restore that the operators have signed. It pins and
// accepts the restore's members, and retains the previous file.
//
// If the file has already reached that incarnation, its members may be newer than those of the restore. They then
// remain, and the next refresh drops the lost ones.
func (s *Store) PinRestored(incarnation uint64, members, lost []api.Endpoint) error {
	defer s.lock()()
	s.removed = append(s.removed, clusterfile.SubtractMembers(lost, s.removed)...)
	stored := s.storedFile()
	if stored.Cluster.Incarnation >= incarnation {
		s.File.Cluster = stored.Cluster
		return nil
	}
	cluster := inIncarnation(stored.Cluster, incarnation)
	cluster.Members = members
	if err := s.writeAccepted(members); err != nil {
		return err
	}
	if s.Path != "" {
		err := s.persist(func() error {
			if err := s.writeFile(stored, cluster, stored.Operators); err != nil {
				return err
			}
			return clusterfile.Pending{}.Write(s.Path, cluster) // the previous incarnation's changes no longer apply
		})
		if err != nil {
			return err
		}
	}
	s.File.Cluster = cluster
	return nil
}

// inIncarnation returns cluster if it has reached incarnation. Otherwise it returns the same members under the lowest
// version of that incarnation, which the next refresh replaces.
func inIncarnation(cluster api.Cluster, incarnation uint64) api.Cluster {
	if incarnation > max(cluster.Incarnation, 1) {
		cluster.Incarnation, cluster.Changes = incarnation, 0
	}
	return cluster
}
