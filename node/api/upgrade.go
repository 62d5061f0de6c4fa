package api

// UpgradeRequest enables the newest command version. That cannot be undone.
type UpgradeRequest struct{}

// Upgrade is the result of an UpgradeRequest.
type Upgrade struct {
	// CommandVersion is the version in force.
	CommandVersion uint64 `json:"command_version"`
}
