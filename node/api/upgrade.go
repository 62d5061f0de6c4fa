package api

// UpgradeRequest enables the newest command version, which determines the formats that the cluster may
// write. An upgrade cannot be undone.
type UpgradeRequest struct{}

// Upgrade is the result of an UpgradeRequest.
type Upgrade struct {
	// CommandVersion is the command version that is now active.
	CommandVersion uint64 `json:"command_version"`
}
