package api

// The names of the routes that a plan uses to set up new nodes, collect escrow files and deliver escrow shares.
const (
	SetupPrepare  = "setup.prepare"
	SetupCheck    = "setup.check"
	SetupEnter    = "setup.enter"
	EscrowCollect = "dkek.escrow-collect"
	EscrowSend    = "dkek.escrow-send"
	DKEKNeedsShow = "dkek.needs"
	DKEKSupply    = "dkek.supply"
)

// setupRoutes returns the routes that let operators perform steps remotely which otherwise require a node's Unix
// socket. See [Route] for the fields.
//
// A node outside a cluster has no operators to trust. It is therefore prepared first: a caller on its socket specifies
// the operators, who can then check the node and make it create or join a cluster.
func setupRoutes() []Route {
	return []Route{
		{Name: SetupPrepare, Method: post, Path: "/v1/setup/prepare", Who: socketOnly(),
			Request: SetupPrepareRequest{}, Response: Ack{}, Doing: "preparing the node",
			Doc: "Specifies the operators who may add this node to a cluster. The setting lasts until the node stops."},
		{Name: SetupCheck, Method: post, Path: "/v1/setup/check", Who: []Who{Operator, Socket},
			Request: SetupCheckRequest{}, Response: SetupState{}, Doing: "checking the node",
			Doc: "Reports whether a prepared node can create or join a cluster. Changes nothing."},
		{Name: SetupEnter, Method: post, Path: "/v1/setup/enter", Who: operatorRoles(), Changes: true,
			Request: SetupEnterRequest{}, Response: Ack{}, Doing: "adding the node to the cluster",
			Doc: "Instructs a prepared node to create or join a cluster, " +
				"according to a plan that enough of its operators have signed."},
		{Name: EscrowCollect, Method: post, Path: "/v1/dkek/escrow/collect", Who: operatorRoles(), Changes: true,
			Request: EscrowCollectRequest{}, Response: EscrowFile{}, Doing: "fetching the escrow file",
			Doc: "Returns a person's encrypted escrow file, or records that the file is stored. " +
				"The escrow must be approved, and must be part of a plan or have allow_collection set. " +
				"Send the request to the node that writes the file."},
		{Name: EscrowSend, Method: post, Path: "/v1/dkek/escrow/send", Who: operatorRoles(), Changes: true,
			Request: EscrowSendRequest{}, Response: Ack{}, Doing: "sending the share",
			Doc: "Delivers one encrypted share to a node that is waiting for it during an approved reshare from files."},
		{Name: DKEKNeedsShow, Method: get, Path: "/v1/dkek/supply", Who: operatorRoles(),
			Response: DKEKNeeds{}, Doing: "checking whether the node needs the DKEK",
			Doc: "Lists the DKEKs that this node needs from the escrow. " +
				"A node with hardware does not store the DKEK if the threshold is 1."},
		{Name: DKEKSupply, Method: post, Path: "/v1/dkek/supply", Who: operatorRoles(), Changes: true,
			Request: DKEKSupplyRequest{}, Response: Ack{}, Doing: "supplying the DKEK",
			Doc: "Delivers one encrypted share of an escrow to a node that needs its DKEK. " +
				"The node holds the DKEK in memory until the ceremony ends."},
	}
}
