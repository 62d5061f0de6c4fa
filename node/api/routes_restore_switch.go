package api

// The names of the routes that install a restored state.
const (
	RestoreStage  = "restore.stage"
	RestoreSwitch = "restore.switch"
)

// restoreSwitchRoutes returns the routes that install a restored state. Both are idempotent without a request ID.
func restoreSwitchRoutes() []Route {
	return []Route{
		{Name: RestoreStage, Method: post, Path: "/v1/restore/stage", Who: operatorRoles(),
			Request: RestoreStageRequest{}, Response: RestoreProgress{}, Doing: "uploading the restored state",
			Doc: "Verifies the state of a restore that enough operators have signed, and holds it in memory. " +
				"To send the state, append its snapshot to the JSON object, with the type " + TypeRestore + "."},
		{Name: RestoreSwitch, Method: post, Path: "/v1/restore/switch", Who: operatorRoles(),
			Request: SignedRestore{}, Response: RestoreProgress{}, Doing: "switching to the restored state",
			Doc: "Replaces the node's log with the staged state, and reopens the node. " +
				"The node must have no leader, and its log must end where the statement specifies. " +
				"On a host program's log, only the leader appends the state, and no node reopens."},
	}
}
