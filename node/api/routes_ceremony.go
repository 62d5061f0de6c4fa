package api

// The names of the routes for the DKEK and ceremonies.
const (
	DKEKStatus      = "dkek.status"
	DKEKCreate      = "dkek.create"
	DKEKImport      = "dkek.import"
	SecretShares    = "secret.shares"
	DKEKReshare     = "dkek.reshare"
	DKEKRekey       = "dkek.rekey"
	DKEKRekeyCheck  = "dkek.rekey-check"
	DKEKDrill       = "dkek.drill"
	DKEKExport      = "dkek.export"
	SecretShareKey  = "secret.share-key"
	DKEKWritten     = "dkek.written"
	DKEKEscrow      = "dkek.escrow"
	EscrowFetch     = "dkek.escrow-file"
	CeremonyList    = "ceremony.list"
	CeremonyShow    = "ceremony.show"
	CeremonyApprove = "ceremony.approve"
	CeremonyDeny    = "ceremony.deny"

	CeremonyAttached = "ceremony.attached"
)

// ceremonyRoutes returns the routes for the DKEK and for ceremonies. See [Route] for the fields.
//
// A ceremony is an operation that runs only after enough people have signed its request, which the summaries call
// Open. A route that opens a ceremony therefore only proposes the operation, and [CeremonyApprove] submits each
// signature. The routes in this table that carry shares are served only on the node's Unix socket.
func ceremonyRoutes() []Route {
	return []Route{
		{Name: DKEKStatus, Method: get, Path: "/v1/dkek", Who: readerRoles(), Response: DKEK{},
			Doing: "asking for the DKEK's state",
			Doc:   "The public state of the DKEK: sharing, epoch, holders and their shares' health."},
		{Name: DKEKCreate, Method: post, Path: "/v1/dkek/create", Who: operatorRoles(),
			Request: CreateDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that deals the DKEK and provisions every device."},
		{Name: DKEKImport, Method: post, Path: "/v1/dkek/import", Who: operatorRoles(),
			Request: ImportDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that deals a DKEK that exists already, from its share files, and provisions every device."},
		{Name: SecretShares, Method: post, Path: "/v1/secret/shares", Who: socketOnly(),
			Secrets: []string{"shares"}, Response: Ceremony{}, Doing: "dealing the shares",
			Doc: "Gives the node its shares of a DKEK that is imported, or reshared from share files: 32 bytes each, one after the other, as many as were " +
				"approved for this node."},
		{Name: DKEKReshare, Method: post, Path: "/v1/dkek/reshare", Who: operatorRoles(),
			Request: ReshareRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that deals new shares of the same DKEK."},
		{Name: DKEKRekey, Method: post, Path: "/v1/dkek/rekey", Who: operatorRoles(),
			Request: RekeyRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that deals a new DKEK, which cannot be taken back, or the one that then wraps every key under it."},
		{Name: DKEKRekeyCheck, Method: post, Path: "/v1/dkek/rekey-check", Who: operatorRoles(),
			Request: RekeyHosts{}, Response: RekeyCheck{}, Doing: "checking the members and their devices",
			Doc: "Says what would block a rekey. It changes nothing but scratch devices, in which it tries a rewrap."},
		{Name: DKEKDrill, Method: post, Path: "/v1/dkek/drill", Who: operatorRoles(),
			Request: DrillRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a drill, which proves the shares and a sample of the blobs on a scratch device."},
		{Name: DKEKExport, Method: post, Path: "/v1/dkek/export", Who: operatorRoles(),
			Request: ExportDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony in which t holders each write a share file; t is the threshold."},
		{Name: SecretShareKey, Method: post, Path: "/v1/secret/share-key", Who: socketOnly(),
			Secrets: []string{"share key"}, Response: ShareFile{}, Doing: "fetching the share file",
			Doc: "Gives the node the salt, key and IV that encrypt its share file of the open export. Answers with the file. The release is recorded " +
				"first."},
		{Name: DKEKWritten, Method: post, Path: "/v1/dkek/written", Who: socketOnly(),
			Request: WrittenRequest{}, Response: Ceremony{}, Changes: true, Doing: "recording the share file",
			Doc: "Records that the node's share file is written, or at an escrow a person's file. The last one ends the export or escrow."},
		{Name: DKEKEscrow, Method: post, Path: "/v1/dkek/escrow", Who: operatorRoles(),
			Request: EscrowRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony in which holders deal shares of the DKEK to people, each encrypted to its person's age key."},
		{Name: EscrowFetch, Method: post, Path: "/v1/dkek/escrow/file", Who: socketOnly(),
			Request: EscrowFileRequest{}, Response: EscrowFile{}, Changes: true,
			Doing: "fetching what the dealers have encrypted",
			Doc:   "Answers with a person's file of an approved escrow. The dealers' releases are recorded first."},
		{Name: CeremonyList, Method: get, Path: "/v1/ceremonies", Who: append(readerRoles(), Approver),
			Query: CeremonyListQuery{}, Response: Ceremonies{}, Doing: "listing ceremonies",
			Doc: "The ceremonies, newest first, without their Open bytes; waits for a new one if asked to. An approver sees those under rules that name it."},
		{Name: CeremonyShow, Method: get, Path: "/v1/ceremony", Who: append(readerRoles(), Approver),
			Query: CeremonyQuery{}, Response: Ceremony{}, Doing: "asking for the ceremony",
			Doc: "One ceremony with the exact bytes that operators sign; waits for a change if asked to."},
		{Name: CeremonyAttached, Method: get, Path: "/v1/ceremony/attached", Who: append(operatorRoles(), Approver),
			Query: AttachedQuery{}, Response: Attached{}, Doing: "asking for the bytes to be signed",
			Doc: "The bytes that a request to sign has carried, while its ceremony is open."},
		{Name: CeremonyApprove, Method: post, Path: "/v1/ceremony/approve", Who: append(operatorRoles(), Approver),
			Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true, Doing: "sending the approval",
			Doc: "Hands in a signature over a ceremony's Open. An operator may hand in anybody's, an approver only its own."},
		{Name: CeremonyDeny, Method: post, Path: "/v1/ceremony/deny", Who: append(operatorRoles(), Approver),
			Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true, Doing: "denying the ceremony",
			Doc: "Ends an open ceremony by the signature of an operator, or of an approver that the key's rule names."},
	}
}
