package fsm

import "github.com/keycustodian/keycustodian/dkek"

// This file keeps backups readable by release 0.2.0 for as long as their content allows.
//
// When a cluster is upgraded from 0.2.0, its leader automatically raises the command version to 10
// ([MaxAutoUpgradeVersion]), and the nodectl of 0.2.0 rejects a backup of that version. As long as
// the state uses no feature of versions 7 to 10, and every member supports a version above 10, the
// writer of a backup therefore labels it as version 6. The reader changes the version back to 10.
//
// The reader recognises a relabelled backup by its members: the cluster is at version 6 although
// every member supports a version above 10. Release 0.3.0 and earlier, which do not relabel backups,
// support at most version 10.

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
// It also raises the version of a cluster that really was at version 6 with all members upgraded.
// The leader of such a cluster was about to do the same.
func (v *View) undoBackupDowngrade() *View {
	if v.atVersionWithUpgradedMembers(backupCompatVersion) {
		return v.withCommandVersion(MaxAutoUpgradeVersion)
	}
	return v
}

// atVersionWithUpgradedMembers reports whether the cluster is at exactly the given command version, and every
// member runs a release newer than 0.3.0.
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
	if Table(v.meta.numEncodedTables()) > TableRules {
		return false // a table that version 6 does not have contains rows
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

// keysCompatibleWithVersion6 reports whether command version 6 supports the type of every key and the
// numbering of its versions, which must run from 1 to at most [MaxVersionsPerKey] without gaps.
// Reserved numbers, which rotations skip, are not supported either.
func (v *View) keysCompatibleWithVersion6() bool {
	var versionsIfNoGaps uint64
	for key := range scanRows[*Key](v, TableKeys, byPrimaryKey, "") {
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
	for r := range scanRows[R](v, zero.table(), byPrimaryKey, "") {
		if !match(r) {
			return false
		}
	}
	return true
}
