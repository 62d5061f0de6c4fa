package api

// The names of the routes through which operators collect the evidence for a restore.
const (
	RestoreEvidence = "restore.evidence"
	RestoreLog      = "restore.log"
	RestoreBackup   = "restore.backup"
)

// restoreEvidenceRoutes returns the routes that report what one member has stored. They require no quorum, and accept
// the operators whom the node has pinned. See [Route] for the fields.
func restoreEvidenceRoutes() []Route {
	return []Route{
		{Name: RestoreEvidence, Method: get, Path: "/v1/restore/evidence", Who: operatorRoles(),
			Response: Evidence{}, Doing: "collecting the evidence",
			Doc: "Reports what this node has stored about its cluster, for a restore. Requires no quorum."},
		{Name: RestoreLog, Method: get, Path: "/v1/restore/log", Who: operatorRoles(),
			Doing: "fetching the node's state",
			Doc: "Returns a signed backup of the state that results from this node's whole log, " +
				"including entries that may not be committed. Requires no quorum."},
		{Name: RestoreBackup, Method: get, Path: "/v1/restore/backup", Who: operatorRoles(),
			Doing: "fetching the node's backup",
			Doc:   "Returns the newest backup that this node has written to its backup directory. Requires no quorum."},
	}
}
