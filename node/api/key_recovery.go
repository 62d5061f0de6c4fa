package api

// RecoveryWay is a method of restoring the keys to a blank device.
type RecoveryWay string

// These are the recovery methods, simplest first.
const (
	ByShares        RecoveryWay = "shares"         // use the shares of the reachable holders
	ByAbsentHolders RecoveryWay = "absent_holders" // use the shares once more holders are reachable
	ByReshare       RecoveryWay = "reshare"        // reshare from escrow or share files of the current DKEK
	ByRebuild       RecoveryWay = "rebuild"        // build a new cluster from a backup and files of the former DKEK
	ByNothingKnown  RecoveryWay = "nothing_known"  // only files that are unknown to the nodes could help
)

// KeyRecovery describes how the keys could be recovered now. The nodes know which escrows and backups were
// made, but not whether their files still exist.
type KeyRecovery struct {
	// Way is the recovery method: "shares", "absent_holders", "reshare", "rebuild" or "nothing_known".
	Way RecoveryWay `json:"way"`
	// Advice contains human-readable instructions for that method.
	Advice string `json:"advice"`
	// RebuildKCV is the check value of the DKEK whose escrow or share files can recover the keys in the newest
	// backup after the loss of all machines. It is omitted if no such files are known.
	RebuildKCV string `json:"rebuild_kcv,omitempty"`
}
