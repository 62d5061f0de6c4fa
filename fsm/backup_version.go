package fsm

import "github.com/keycustodian/keycustodian/dkek"

// A cluster of 0.2.0 goes to command version 10 by itself, and the nodectl of 0.2.0 refuses a backup of that
// version. So a backup says version 6 while it has nothing that 0.2.0 cannot read, and the reader puts version 10 back.
// The reader knows such a backup by its members: they all read a version that no build before this rule reported.
const versionOf020 = 6

// forBackup returns the state as a backup file has it.
func (v *View) forBackup() *View {
	if v.isUpgradedAt(AutomaticVersion) && v.fitsVersion6() {
		return v.withVersion(versionOf020)
	}
	return v
}

// fromBackup undoes forBackup. It also raises a state whose leader was about to do so.
func (v *View) fromBackup() *View {
	if v.isUpgradedAt(versionOf020) {
		return v.withVersion(AutomaticVersion)
	}
	return v
}

// isUpgradedAt reports whether the cluster has this command version, and no member is of 0.3.0 or older.
func (v *View) isUpgradedAt(version uint64) bool {
	cluster, ok := v.Cluster()
	return ok && cluster.Version == version && v.CommonVersion() > AutomaticVersion
}

func (v *View) withVersion(version uint64) *View {
	t := newTxn(v, v.Index(), Command{})
	t.changeCluster(func(c *Cluster) { c.Version = version })
	return t.commit()
}

// fitsVersion6 reports whether a state of version 10 has nothing that versions 7 to 10 have added.
func (v *View) fitsVersion6() bool {
	isOld := func(open []byte) bool {
		_, err := parseOpenAt(versionOf020, open)
		return err == nil
	}
	var numbers uint64
	return Table(v.head.tables()) <= TableRules &&
		allRows(v, func(c *Cluster) bool { return c.Replaced == 0 && !c.RewrapDue }) &&
		allRows(v, func(m *Member) bool { return m.Invited == nil }) &&
		allRows(v, func(t *Token) bool { return t.Made == nil }) &&
		allRows(v, func(c *Client) bool { return c.Acts == ClientActs{} && c.Public == nil }) &&
		allRows(v, func(g *GovernRecord) bool { return !g.Policy.DualControl }) &&
		allRows(v, func(s *SharingRow) bool { return s.Plan.Former == nil }) &&
		allRows(v, func(c *Ceremony) bool { return c.Objections == nil && isOld(c.Open) }) &&
		allRows(v, func(r *RuleRecord) bool { return isOld(r.Open) }) &&
		allRows(v, func(k *Key) bool {
			numbers += k.Newest
			return k.Reserved == 0 && k.Newest <= MaxVersions && KeyTypeSince(k.Type) <= versionOf020
		}) &&
		numbers == uint64(v.Count(TableVersions)) && // no key has gaps between its versions
		allRows(v, func(n *Version) bool {
			return !n.Adopted && n.Mark == "" && n.Deleted == nil && n.Former == nil && n.Born == dkek.KCV{} && (n.Imported == nil || n.Imported.Wrapped == nil)
		})
}

// allRows reports whether every row of a table meets a condition.
func allRows[R row](v *View, meets func(R) bool) bool {
	var none R
	for r := range each[R](v, none.table(), byKey, "") {
		if !meets(r) {
			return false
		}
	}
	return true
}
