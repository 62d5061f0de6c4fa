package fsm

import "github.com/keycustodian/keycustodian/dkek"

// This file keeps backups readable by release 0.2.0 for as long as their content allows.
//
// When a cluster is upgraded from 0.2.0, its leader automatically raises the command version to 10
// ([MaxAutoUpgradeVersion]), and the nodectl of 0.2.0 rejects a backup of that version. If the state
// uses no feature of versions 7 to 10, the writer of a backup therefore relabels it as version 6. The
// reader changes the version back to 10.
//
// No flag tells the reader that a backup was relabelled. Instead, both sides check whether every member
// supports a command version above 10, which the state records:
//
//   - The writer relabels a backup only if that is so.
//   - The reader treats a backup of version 6 as relabelled if that is so, because a cluster with such
//     members leaves version 6 automatically.
//
// Releases up to 0.3.0 never relabel. They support at most version 10, so the reader leaves their
// backups as they are.

// backupCompatVersion is the highest command version that release 0.2.0 supports.
const backupCompatVersion = 6

// downgradeForBackup returns the state to be written to a backup file: a copy of v that is
// relabelled as [backupCompatVersion] if that is possible, and otherwise v itself.
func (v *View) downgradeForBackup() *View {
	if v.atVersionWithUpgradedMembers(MaxAutoUpgradeVersion) && v.compatibleWithVersion6() {
		return v.withCommandVersion(backupCompatVersion)
	}
	return v
}

// undoBackupDowngrade reverses [View.downgradeForBackup] for a state that was read from a backup.
//
// A backup may also have been made just after the last member was upgraded, while the cluster really
// was at version 6. Its version is raised to 10 too, as the cluster's leader was about to do.
func (v *View) undoBackupDowngrade() *View {
	if v.atVersionWithUpgradedMembers(backupCompatVersion) {
		return v.withCommandVersion(MaxAutoUpgradeVersion)
	}
	return v
}

// atVersionWithUpgradedMembers reports whether the cluster is at exactly the given command version, and every
// member supports a version above [MaxAutoUpgradeVersion], as releases newer than 0.3.0 do.
func (v *View) atVersionWithUpgradedMembers(version uint64) bool {
	cluster, ok := v.Cluster()
	return ok && cluster.Version == version && v.CommonVersion() > MaxAutoUpgradeVersion
}

// withCommandVersion returns a copy of v in which the cluster has the given command version.
func (v *View) withCommandVersion(version uint64) *View {
	t := newTxn(v, v.Index(), Command{})
	t.updateCluster(func(c *Cluster) { c.Version = version })
	return t.commit()
}

// compatibleWithVersion6 reports whether v, a state at command version 10, is free of the tables,
// fields and values that versions 7 to 10 introduced. FORMAT.md lists them.
func (v *View) compatibleWithVersion6() bool {
	isVersion6Request := func(encodedReq []byte) bool {
		_, err := parseCeremonyRequestAt(backupCompatVersion, encodedReq)
		return err == nil
	}
	// Tables are numbered in the order of their introduction, and TableRules is the last one that version 6
	// has. A later table is encoded only if it, or a table after it, contains rows.
	if Table(v.meta.numEncodedTables()) > TableRules {
		return false
	}

	// In each of these tables, the fields that were added after version 6 must be unset. A field named
	// Open holds an encoded ceremony request.
	return allRowsMatch(v, func(c *Cluster) bool { return c.Replaced == 0 && !c.RewrapDue }) &&
		allRowsMatch(v, func(m *Member) bool { return m.Invited == nil }) &&
		allRowsMatch(v, func(t *Token) bool { return t.Made == nil }) &&
		allRowsMatch(v, func(c *Client) bool { return c.Acts == ClientActs{} && c.Public == nil }) &&
		allRowsMatch(v, func(r *OperatorSetRecord) bool { return !r.Policy.DualControl }) &&
		allRowsMatch(v, func(s *SharingRow) bool { return s.Plan.Former == nil }) &&
		allRowsMatch(v, func(c *Ceremony) bool { return c.Objections == nil && isVersion6Request(c.Open) }) &&
		allRowsMatch(v, func(r *RuleRecord) bool { return isVersion6Request(r.Open) }) &&
		v.keysCompatibleWithVersion6() &&
		allRowsMatch(v, (*Version).compatibleWithVersion6)
}

// keysCompatibleWithVersion6 reports whether command version 6 supports every key. It must support the
// key's type. The key's versions must be numbered from 1 to at most [MaxVersionsPerKey] without gaps,
// and the key must not have reserved any version numbers for its rotations to skip.
func (v *View) keysCompatibleWithVersion6() bool {
	// A key without gaps has exactly key.Newest versions, and a key with gaps has fewer. Comparing the
	// totals therefore finds any gap.
	var versionsIfNoGaps uint64
	for key := range scanRows[*Key](v, TableKeys, byPrimaryKey, fromFirstRow) {
		if key.Reserved != 0 || key.Newest > MaxVersionsPerKey || KeyTypeSince(key.Type) > backupCompatVersion {
			return false
		}
		versionsIfNoGaps += key.Newest
	}
	return versionsIfNoGaps == uint64(v.Count(TableVersions))
}

// compatibleWithVersion6 reports whether the key version sets none of the fields that command versions
// 7 to 10 introduced.
func (v *Version) compatibleWithVersion6() bool {
	usesVersion7 := v.Adopted
	usesVersion8 := v.Mark != "" || v.Deleted != nil
	usesVersion9 := v.Imported != nil && v.Imported.Wrapped != nil
	usesVersion10 := v.Former != nil || v.Born != dkek.KCV{}
	return !usesVersion7 && !usesVersion8 && !usesVersion9 && !usesVersion10
}

// allRowsMatch reports whether match returns true for every row in the table of row type R.
func allRowsMatch[R row](v *View, match func(R) bool) bool {
	var zero R
	for r := range scanRows[R](v, zero.table(), byPrimaryKey, fromFirstRow) {
		if !match(r) {
			return false
		}
	}
	return true
}
