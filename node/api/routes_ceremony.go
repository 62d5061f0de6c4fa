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
// A ceremony is an operation that runs only after enough people have signed its request. A route that opens a ceremony
// therefore only proposes the operation, and [CeremonyApprove] submits each signature. The routes in this table that
// carry shares are served only on the node's Unix socket.
func ceremonyRoutes() []Route {
	return []Route{
		{Name: DKEKStatus, Method: get, Path: "/v1/dkek", Who: readerRoles(), Response: DKEK{},
			Doing: "fetching the DKEK status",
			Doc: "Returns the public state of the DKEK: the current set of shares, its epoch, " +
				"its holders and the health of each share."},
		{Name: DKEKCreate, Method: post, Path: "/v1/dkek/create", Who: operatorRoles(),
			Request: CreateDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that generates the DKEK, distributes its shares and provisions every device."},
		{Name: DKEKImport, Method: post, Path: "/v1/dkek/import", Who: operatorRoles(),
			Request: ImportDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that imports an existing DKEK from share files, " +
				"distributes new shares and provisions every device."},
		{Name: SecretShares, Method: post, Path: "/v1/secret/shares", Who: socketOnly(),
			Secrets: []string{"shares"}, Response: Ceremony{}, Doing: "distributing the shares",
			Doc: "Submits DKEK shares for an import, or for a reshare from share files. The shares are concatenated, " +
				"32 bytes each, and their number must be the one approved for this node."},
		{Name: DKEKReshare, Method: post, Path: "/v1/dkek/reshare", Who: operatorRoles(),
			Request: ReshareRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that distributes new shares of the same DKEK."},
		{Name: DKEKRekey, Method: post, Path: "/v1/dkek/rekey", Who: operatorRoles(),
			Request: RekeyRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens one of two rekey ceremonies. The first distributes shares of a new DKEK and cannot be " +
				"undone. The second wraps every key under the new DKEK."},
		{Name: DKEKRekeyCheck, Method: post, Path: "/v1/dkek/rekey-check", Who: operatorRoles(),
			Request: RekeyHosts{}, Response: RekeyCheck{}, Doing: "checking the members and their devices",
			Doc: "Reports what would block a rekey. Changes only the scratch devices, " +
				"in which it tests rewrapping a key."},
		{Name: DKEKDrill, Method: post, Path: "/v1/dkek/drill", Who: operatorRoles(),
			Request: DrillRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a drill, which tests the shares and a sample of the wrapped keys on a scratch device."},
		{Name: DKEKExport, Method: post, Path: "/v1/dkek/export", Who: operatorRoles(),
			Request: ExportDKEKRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that exports the DKEK: a threshold of holders each write one share file."},
		{Name: SecretShareKey, Method: post, Path: "/v1/secret/share-key", Who: socketOnly(),
			Secrets: []string{"share key"}, Response: ShareFile{}, Doing: "fetching the share file",
			Doc: "Returns the node's share file for the open export, encrypted with the submitted salt, key and IV. " +
				"The release of the share is recorded first."},
		{Name: DKEKWritten, Method: post, Path: "/v1/dkek/written", Who: socketOnly(),
			Request: WrittenRequest{}, Response: Ceremony{}, Changes: true, Doing: "recording the share file",
			Doc: "Records that the node's share file, or a person's escrow file, has been written. " +
				"The last file completes the export or escrow."},
		{Name: DKEKEscrow, Method: post, Path: "/v1/dkek/escrow", Who: operatorRoles(),
			Request: EscrowRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that distributes DKEK shares to people. " +
				"Each share is encrypted to its owner's escrow key."},
		{Name: EscrowFetch, Method: post, Path: "/v1/dkek/escrow/file", Who: socketOnly(),
			Request: EscrowFileRequest{}, Response: EscrowFile{}, Changes: true,
			Doing: "fetching the escrow file",
			Doc:   "Returns a person's file from an approved escrow. The release of the shares is recorded first."},
		{Name: CeremonyList, Method: get, Path: "/v1/ceremonies", Who: append(readerRoles(), Approver),
			Query: CeremonyListQuery{}, Response: Ceremonies{}, Doing: "listing ceremonies",
			Doc: "Lists ceremonies, newest first, without the bytes that approvers sign. " +
				"Can wait for a new ceremony. Approvers see only ceremonies whose approval rule includes them."},
		{Name: CeremonyShow, Method: get, Path: "/v1/ceremony", Who: append(readerRoles(), Approver),
			Query: CeremonyQuery{}, Response: Ceremony{}, Doing: "fetching the ceremony",
			Doc: "Returns one ceremony, with the exact bytes that operators sign. Can wait for a change."},
		{Name: CeremonyAttached, Method: get, Path: "/v1/ceremony/attached", Who: append(operatorRoles(), Approver),
			Query: AttachedQuery{}, Response: Attached{}, Doing: "fetching the data to be signed",
			Doc: "Returns the data attached to a signing request, while its ceremony is open."},
		{Name: CeremonyApprove, Method: post, Path: "/v1/ceremony/approve", Who: append(operatorRoles(), Approver),
			Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true, Doing: "sending the approval",
			Doc: "Approves a ceremony with a signature over its request. Operators may submit anyone's signature, " +
				"and approvers only their own."},
		{Name: CeremonyDeny, Method: post, Path: "/v1/ceremony/deny", Who: append(operatorRoles(), Approver),
			Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true, Doing: "denying the ceremony",
			Doc: "Denies an open ceremony. Requires the signature of an operator, " +
				"or of an approver in the key's approval rule."},
	}
}
