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
			Doc: "The operator set that the node has pinned."},
		{Name: OperatorChain, Method: get, Path: "/v1/operators/chain", Who: append(readerRoles(), Approver),
			Query: ChainQuery{}, Response: GovernChain{}, Doing: "fetching the changes of the operators",
			Doc: "The signed changes of the operator set after a given number. The caller verifies them."},
		{Name: OperatorGovern, Method: post, Path: "/v1/operators/govern", Who: operatorRoles(),
			Request: GovernRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a govern ceremony: operators, approvals needed, policy."},
		{Name: OperatorMade, Method: get, Path: "/v1/operators/made", Who: readerRoles(),
			Query: MadeQuery{}, Response: Made{}, Doing: "asking what the operator made",
			Doc: "The clients, join tokens, pending deletions and members that an operator made, or all former operators."},
		{Name: OperatorAccept, Method: post, Path: "/v1/operators/accept", Who: operatorRoles(),
			Request: AcceptRequest{}, Response: Ack{}, Changes: true, Doing: "accepting it",
			Doc: "Lets a former operator's client or pending deletion stand, in the caller's name. The status no longer warns of it."},
		{Name: PolicyShow, Method: get, Path: "/v1/policy", Who: userAndReaderRoles(), Response: Policy{},
			Doing: "asking for the policy",
			Doc:   "The policy for all keys and sharings."},
		{Name: ClientList, Method: get, Path: "/v1/clients", Who: readerRoles(), Response: Clients{},
			Doing: "listing clients",
			Doc:   "The users, auditors, approvers and fetchers."},
		{Name: ClientRemoved, Method: get, Path: "/v1/clients/removed", Who: readerRoles(), Response: RemovedClients{},
			Doing: "listing removed clients",
			Doc:   "The keys, tokens and logins of the clients that were removed, and have not been added again."},
		{Name: ClientAdd, Method: post, Path: "/v1/clients", Who: operatorRoles(),
			Request: ClientAddRequest{}, Response: Client{}, Changes: true, Doing: "adding the client",
			Doc: "Adds a user, an auditor, an approver or a fetcher. A user can have a token or a login in place of a key."},
		{Name: ClientSet, Method: post, Path: "/v1/clients/set", Who: operatorRoles(),
			Request: ClientSetRequest{}, Response: ClientChange{}, Changes: true, Doing: "changing the client's rights",
			Doc: "Changes the prefixes, verbs or login of a user, or the end of any client, and keeps its limits."},
		{Name: ClientRemove, Method: post, Path: "/v1/clients/remove", Who: operatorRoles(),
			Request: ClientRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the client",
			Doc: "Removes a client and cuts its connections."},
		{Name: ClientLimit, Method: post, Path: "/v1/clients/limit", Who: operatorRoles(),
			Request: ClientLimitRequest{}, Response: Client{}, Changes: true, Doing: "setting the limit",
			Doc: "Limits how often and at which hours a client uses a key, or the keys under a prefix."},
		{Name: ClientUnlimit, Method: post, Path: "/v1/clients/unlimit", Who: operatorRoles(),
			Request: ClientUnlimitRequest{}, Response: Client{}, Changes: true, Doing: "removing the limit",
			Doc: "Removes a limit of a client."},
		{Name: AuditList, Method: get, Path: "/v1/audit", Who: readerRoles(), Query: AuditQuery{}, Response: Audit{},
			Doing: "fetching audit records",
			Doc:   "The audit records, hash-chained, oldest first."},
	}
}
