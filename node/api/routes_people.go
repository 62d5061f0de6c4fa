package api

// The names of the routes for operators, the policy, clients and audit records.
const (
	OperatorList   = "operator.list"
	OperatorChain  = "operator.chain"
	OperatorGovern = "operator.govern"
	OperatorMade   = "operator.made"
	OperatorAccept = "operator.accept"
	PolicyShow     = "policy.show"
	ClientList     = "client.list"
	ClientRemoved  = "client.removed"
	ClientAdd      = "client.add"
	ClientSet      = "client.set"
	ClientRemove   = "client.remove"
	ClientLimit    = "client.limit"
	ClientUnlimit  = "client.unlimit"
	AuditList      = "audit.list"
)

// peopleRoutes returns the routes for operators, the policy, clients and audit records. See [Route] for the fields.
//
// A removed operator's clients and pending deletions remain in effect, and the cluster's status warns about them.
// [OperatorMade] lists them for review, and [OperatorAccept] makes the caller responsible for one of them.
func peopleRoutes() []Route {
	return []Route{
		{Name: OperatorList, Method: get, Path: "/v1/operators", Who: append(readerRoles(), Approver),
			Response: OperatorSet{}, Doing: "listing operators",
			Doc: "Returns the operator set that the node has verified and stored."},
		{Name: OperatorChain, Method: get, Path: "/v1/operators/chain", Who: append(readerRoles(), Approver, Fetcher),
			Query: ChainQuery{}, Response: GovernChain{}, Doing: "fetching the operator history",
			Doc: "Lists the signed changes to the operator set after the specified number. " +
				"The caller must verify them."},
		{Name: OperatorGovern, Method: post, Path: "/v1/operators/govern", Who: operatorRoles(),
			Request: GovernRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that changes the operators, the number of approvals required, or the policy."},
		{Name: OperatorMade, Method: get, Path: "/v1/operators/made", Who: readerRoles(),
			Query: MadeQuery{}, Response: Made{}, Doing: "listing what the operator created",
			Doc: "Lists the clients, join tokens, pending deletions and members created by one operator, " +
				"or by all former operators."},
		{Name: OperatorAccept, Method: post, Path: "/v1/operators/accept", Who: operatorRoles(),
			Request: AcceptRequest{}, Response: Ack{}, Changes: true, Doing: "accepting the former operator's change",
			Doc: "Makes the caller responsible for a former operator's client or pending deletion, " +
				"which clears the status warning about it."},
		{Name: PolicyShow, Method: get, Path: "/v1/policy", Who: userAndReaderRoles(), Response: Policy{},
			Doing: "fetching the policy",
			Doc:   "Returns the cluster's policy for keys and DKEK shares."},
		{Name: ClientList, Method: get, Path: "/v1/clients", Who: readerRoles(), Response: Clients{},
			Doing: "listing clients",
			Doc:   "Lists the clients: users, auditors, approvers and fetchers."},
		{Name: ClientRemoved, Method: get, Path: "/v1/clients/removed", Who: readerRoles(), Response: RemovedClients{},
			Doing: "listing removed clients",
			Doc:   "Lists the keys, tokens and logins of removed clients that have not been added again."},
		{Name: ClientAdd, Method: post, Path: "/v1/clients", Who: operatorRoles(),
			Request: ClientAddRequest{}, Response: Client{}, Changes: true, Doing: "adding the client",
			Doc: "Adds a user, auditor, approver or fetcher. " +
				"A user can authenticate with a token or a login instead of a key."},
		{Name: ClientSet, Method: post, Path: "/v1/clients/set", Who: operatorRoles(),
			Request: ClientSetRequest{}, Response: ClientChange{}, Changes: true,
			Doing: "changing the client's permissions",
			Doc: "Changes a user's prefixes, verbs or login, or any client's expiry. " +
				"The client's limits are retained."},
		{Name: ClientRemove, Method: post, Path: "/v1/clients/remove", Who: operatorRoles(),
			Request: ClientRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the client",
			Doc: "Removes a client and closes its connections."},
		{Name: ClientLimit, Method: post, Path: "/v1/clients/limit", Who: operatorRoles(),
			Request: ClientLimitRequest{}, Response: Client{}, Changes: true, Doing: "setting the limit",
			Doc: "Limits how often and during which hours a client may use a key, or the keys under a prefix."},
		{Name: ClientUnlimit, Method: post, Path: "/v1/clients/unlimit", Who: operatorRoles(),
			Request: ClientUnlimitRequest{}, Response: Client{}, Changes: true, Doing: "removing the limit",
			Doc: "Removes one of a client's limits."},
		{Name: AuditList, Method: get, Path: "/v1/audit", Who: readerRoles(), Query: AuditQuery{}, Response: Audit{},
			Doing: "fetching audit records",
			Doc:   "Lists the hash-chained audit records, oldest first."},
	}
}
