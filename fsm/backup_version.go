package fsm

import "github.com/keycustodian/keycustodian/dkek"

// A cluster of 0.2.0 goes to command version 10 by itself, and the nodectl of 0.2.0 refuses a backup of that
// version. So a backup says version 6 while it has nothing that 0.2.0 cannot read, and the reader puts version 10 back.
// The reader knows such a backup by its members: they all read a version that no build before this rule reported.
const backupCompatVersion = 6

// downgradeForBackup returns the state as a backup file has it.
func (v *View) downgradeForBackup() *View {
	if v.membersUpgradedAt(MaxAutoUpgradeVersion) && v.compatibleWithVersion6() {
		return v.withCommandVersion(backupCompatVersion)
	}
	return v
}

// undoBackupDowngrade undoes downgradeForBackup. It also raises a state whose leader was about to do so.
func (v *View) undoBackupDowngrade() *View {
	if v.membersUpgradedAt(backupCompatVersion) {
		return v.withCommandVersion(MaxAutoUpgradeVersion)
	}
	return v
}

// membersUpgradedAt reports whether the cluster has this command version, and no member is of 0.3.0 or older.
func (v *View) membersUpgradedAt(version uint64) bool {
	cluster, ok := v.Cluster()
	return ok && cluster.Version == version && v.CommonVersion() > MaxAutoUpgradeVersion
}

func (v *View) withCommandVersion(version uint64) *View {
	t := newTxn(v, v.Index(), Command{})
	t.updateCluster(func(c *Cluster) { c.Version = version })
	return t.commit()
}

// compatibleWithVersion6 reports whether a state of version 10 has nothing that versions 7 to 10 have added.
func (v *View) compatibleWithVersion6() bool {
	isOld := func(open []byte) bool {
		_, err := parseCeremonyRequestAt(backupCompatVersion, open)
		return err == nil
	}
	var numbers uint64
	return Table(v.meta.numEncodedTables()) <= TableRules &&
		allRowsMatch(v, func(c *Cluster) bool { return c.Replaced == 0 && !c.RewrapDue }) &&
		allRowsMatch(v, func(m *Member) bool { return m.Invited == nil }) &&
		allRowsMatch(v, func(t *Token) bool { return t.Made == nil }) &&
		allRowsMatch(v, func(c *Client) bool { return c.Acts == ClientActs{} && c.Public == nil }) &&
		allRowsMatch(v, func(g *OperatorSetRecord) bool { return !g.Policy.DualControl }) &&
		allRowsMatch(v, func(s *SharingRow) bool { return s.Plan.Former == nil }) &&
		allRowsMatch(v, func(c *Ceremony) bool { return c.Objections == nil && isOld(c.Open) }) &&
		allRowsMatch(v, func(r *RuleRecord) bool { return isOld(r.Open) }) &&
		allRowsMatch(v, func(k *Key) bool {
			numbers += k.Newest
			return k.Reserved == 0 && k.Newest <= MaxVersionsPerKey && KeyTypeSince(k.Type) <= backupCompatVersion
		}) &&
		numbers == uint64(v.Count(TableVersions)) && // no key has gaps between its versions
		allRowsMatch(v, func(n *Version) bool {
			return !n.Adopted && n.Mark == "" && n.Deleted == nil && n.Former == nil && n.Born == dkek.KCV{} && (n.Imported == nil || n.Imported.Wrapped == nil)
		})
}

// allRowsMatch reports whether every row of a table meets a condition.
func allRowsMatch[R row](v *View, meets func(R) bool) bool {
	var none R
	for r := range scanRows[R](v, none.table(), byPrimaryKey, "") {
		if !meets(r) {
			return false
		}
	}
	return true
}
