package api

// The names of the routes that a plan uses to set up new nodes, collect escrow files and deliver escrow shares.
const (
	SetupPrepare  = "setup.prepare"
	SetupCheck    = "setup.check"
	SetupEnter    = "setup.enter"
	EscrowCollect = "dkek.escrow-collect"
	EscrowSend    = "dkek.escrow-send"
)

// setupRoutes returns the routes that let operators perform steps remotely which otherwise require a node's Unix
// socket. See [Route] for the fields.
//
// A node outside a cluster has no operators to trust. It is therefore prepared first: a caller on its socket specifies
// the operators, who can then check the node and make it create or join a cluster.
func setupRoutes() []Route {
	return []Route{
		{Name: SetupPrepare, Method: post, Path: "/v1/setup/prepare", Who: socketOnly(),
			Request: SetupPrepareRequest{}, Response: Ack{}, Doing: "naming the operators",
			Doc: "Names the operators who may bring this node into a cluster. The node forgets them when it stops."},
		{Name: SetupCheck, Method: post, Path: "/v1/setup/check", Who: []Who{Operator, Socket},
			Request: SetupCheckRequest{}, Response: SetupState{}, Doing: "checking the node",
			Doc: "Says whether a prepared node can enter a cluster. Changes nothing."},
		{Name: SetupEnter, Method: post, Path: "/v1/setup/enter", Who: operatorRoles(), Changes: true,
			Request: SetupEnterRequest{}, Response: Ack{}, Doing: "bringing the node into the cluster",
			Doc: "Makes a prepared node begin or join a cluster, by a plan that enough of its operators have signed."},
		{Name: EscrowCollect, Method: post, Path: "/v1/dkek/escrow/collect", Who: operatorRoles(), Changes: true,
			Request: EscrowCollectRequest{}, Response: EscrowFile{}, Doing: "fetching the escrow file",
			Doc: "Answers with a person's encrypted file of an approved escrow that is a step of a plan " +
				"or has allow_collection, or records that the file is stored. Ask the node that writes the file."},
		{Name: EscrowSend, Method: post, Path: "/v1/dkek/escrow/send", Who: operatorRoles(), Changes: true,
			Request: EscrowSendRequest{}, Response: Ack{}, Doing: "sending the share",
			Doc: "Delivers one encrypted share to a node that waits for it in the approved import of a rebuild."},
	}
}
