package fsm

// Releases 0.4.0 to 0.8.0 labelled a backup of command version 10 as version 6 if its state used nothing that
// versions 7 to 10 introduced. No flag marks such a file. It is recognised by its members, which all support a version
// above 10: a cluster with such members never stayed at version 6.
//
// These two versions are part of that file format, and do not depend on [MinLiveVersion].
const (
	relabelledBackupLabel   = 6
	relabelledBackupVersion = 10
)

// undoBackupDowngrade restores the true command version of a state that was read from a relabelled backup, and
// returns any other state unchanged.
//
// A backup may also have been made just after the last member was upgraded, while the cluster really
// was at version 6. Its version is raised to 10 too, as the cluster's leader was about to do.
func (v *View) undoBackupDowngrade() *View {
	if v.CommandVersion() != relabelledBackupLabel || v.CommonVersion() <= relabelledBackupVersion {
		return v
	}
	return v.withCommandVersion(relabelledBackupVersion)
}
