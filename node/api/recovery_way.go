package api

// RecoveryWay names what would bring the keys into a blank device.
type RecoveryWay string

// The ways, from the simplest one.
const (
	ByShares        RecoveryWay = "shares"         // the shares of the holders that answer
	ByAbsentHolders RecoveryWay = "absent_holders" // the shares, once more holders answer
	ByReshare       RecoveryWay = "reshare"        // a reshare from the escrow or share files of the DKEK in force
	ByRebuild       RecoveryWay = "rebuild"        // a new cluster, from a backup and files of the former DKEK
	ByNothingKnown  RecoveryWay = "nothing_known"  // only files that the nodes do not know of
)

// KeyRecovery says what would bring the keys back now. The nodes know which escrows and backups were made, but not
// whether their files still exist.
type KeyRecovery struct {
	// Way is "shares", "absent_holders", "reshare", "rebuild" or "nothing_known".
	Way RecoveryWay `json:"way"`
	// Advice says in words how to follow it.
	Advice string `json:"advice"`
	// RebuildKCV is the check value of the DKEK whose escrow or share files open the newest backup, as is needed after
	// the loss of all machines. It is left out if no known files do.
	RebuildKCV string `json:"rebuild_kcv,omitempty"`
}
