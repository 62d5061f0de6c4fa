package api

// The names of the routes for managing keys.
const (
	KeyList          = "key.list"
	KeyShow          = "key.show"
	KeyLastUses      = "key.last-uses"
	KeyPublic        = "key.public"
	KeyCreate        = "key.create"
	KeyImport        = "key.import"
	KeyExport        = "key.export"
	KeyFetch         = "key.fetch"
	KeyRotate        = "key.rotate"
	KeyEnable        = "key.enable"
	KeyDisable       = "key.disable"
	KeyEnableMarked  = "key.enable-marked"
	KeyDisableMarked = "key.disable-marked"
	KeyDelete        = "key.delete"
	KeyUndelete      = "key.undelete"
	KeyLabels        = "key.labels"
	KeyDestroyExcept = "key.destroy-except"

	KeySchedule        = "key.schedule"
	KeySet             = "key.set"
	KeyCertificateShow = "key.certificate"
	KeyCertificateSet  = "key.certificate-set"
	KeySigned          = "key.signed"
	KeyIssued          = "key.issued"
	KeyRevocations     = "key.revocations"
	KeyAttestationShow = "key.attestation"
	KeyAttestationAdd  = "key.attestation-add"
	KeyImportOpen      = "key.import-open"
	KeyImportSend      = "key.import-send"
)

// keyRoutes returns the routes for managing keys and their versions. See [Route] for the fields.
//
// A mark is a tag that lets a program re-enable only the versions that it disabled itself.
func keyRoutes() []Route {
	return []Route{
		{Name: KeyList, Method: get, Path: "/v1/keys", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyListQuery{}, Response: Keys{}, Doing: "listing keys",
			Doc: "Returns one page of the keys that the caller may see, sorted by name."},
		{Name: KeyShow, Method: get, Path: "/v1/key", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Key{}, Doing: "looking up the key",
			Doc: "Returns the details of one key and its versions."},
		{Name: KeyLastUses, Method: get, Path: "/v1/key/last-uses", Who: []Who{Operator, User, Auditor},
			Verb: VerbManage, Query: KeyQuery{}, Response: LastUses{}, Doing: "checking who used the key",
			Doc: "Reports who last used each version of a key, or one version. The node queries all members."},
		{Name: KeyPublic, Method: get, Path: "/v1/key/public", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: PublicKey{}, Doing: "fetching the public key",
			Doc: "Returns the public key of a key version. Fails with not_allowed for AES keys, which have none."},
		{Name: KeyCreate, Method: post, Path: "/v1/keys", Who: userRoles(), Verb: VerbCreate,
			Request: KeyCreateRequest{}, Response: Key{}, Changes: true, Doing: "creating the key",
			Doc: "Creates a key. Responds once the key is committed and proven to work in a device."},
		{Name: KeyImport, Method: post, Path: "/v1/key/import", Who: operatorRoles(),
			Request: KeyImportRequest{}, Response: Key{}, Changes: true, Doing: "importing the key",
			Doc: "Imports a key that was wrapped elsewhere under the cluster's DKEK. " +
				"Under dual control or an approval rule, adding a version to an existing key requires approvals. " +
				"Responds once the key is committed and proven to work in a device."},
		{Name: KeyImportOpen, Method: post, Path: "/v1/key/import/open", Who: operatorRoles(),
			Request: PrivateImportRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that imports private keys that are not wrapped. " +
				"The ceremony specifies the one node that receives them, and a public key to encrypt them to."},
		{Name: KeyImportSend, Method: post, Path: "/v1/key/import/keys", Who: operatorRoles(),
			Request: PrivateKeysRequest{}, Response: Ceremony{}, Doing: "sending the keys",
			Doc: "Sends the encrypted private keys to the node that the import ceremony specifies. After approval, " +
				"the node imports them and completes the ceremony."},
		{Name: KeyExport, Method: post, Path: "/v1/key/export", Who: operatorRoles(),
			Request: KeyExportRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that exports one key version, wrapped under the DKEK."},
		{Name: KeyFetch, Method: post, Path: "/v1/key/export/file", Who: operatorRoles(),
			Request: KeyFileRequest{}, Response: KeyFile{}, Changes: true, Doing: "fetching the wrapped key",
			Doc: "Returns the file of an approved export to the operator who requested it, until the export expires. " +
				"Each download is recorded first."},
		{Name: KeyRotate, Method: post, Path: "/v1/key/rotate", Who: userRoles(), Verb: VerbRotate,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "rotating the key",
			Doc: "Rotates a key by adding a new version. Only an operator can rotate a disabled key. " +
				"Under an approval rule, a rotation requires approvals."},
		{Name: KeySchedule, Method: post, Path: "/v1/key/schedule", Who: userRoles(), Verb: VerbRotate,
			Request: KeyScheduleRequest{}, Response: Key{}, Changes: true, Doing: "setting the rotation schedule",
			Doc: "Sets or removes a key's rotation schedule. Under an approval rule, setting one requires approvals."},
		{Name: KeySet, Method: post, Path: "/v1/key/set", Who: operatorRoles(),
			Request: KeySetRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that changes which clients a key is restricted to, or its number of copies. " +
				"The operators must approve it, as must the approvers in the key's approval rule."},
		{Name: KeyCertificateShow, Method: get, Path: "/v1/key/certificate", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Certificate{}, Doing: "fetching the certificate",
			Doc: "Returns the certificate chain of a key version."},
		{Name: KeyCertificateSet, Method: post, Path: "/v1/key/certificate", Who: userRoles(), Verb: VerbManage,
			Request: KeyCertificateRequest{}, Response: Key{}, Changes: true, Doing: "storing the certificate",
			Doc: "Replaces or removes the certificate chain of a key version. " +
				"Fails if the chain is out of order or belongs to another key."},
		{Name: KeySigned, Method: post, Path: "/v1/key/signed", Who: userRoles(), Verb: VerbSign,
			Request: KeySignedRequest{}, Response: KeySignedResponse{}, Changes: true, Doing: "recording it",
			Doc: "Records a certificate or a CRL that the key has signed. The body may have up to 64 MiB."},
		{Name: KeyIssued, Method: get, Path: "/v1/key/issued", Who: keyListerRoles(), Verb: VerbList,
			Query: CAQuery{}, Response: IssuedCertificates{}, Doing: "listing the certificates",
			Doc: "Lists the recorded certificates that a key has issued."},
		{Name: KeyRevocations, Method: get, Path: "/v1/key/revocations", Who: keyListerRoles(), Verb: VerbList,
			Query: CAQuery{}, Response: Revocations{}, Doing: "fetching the revocations",
			Doc: "Returns the recorded revocations of a key, from which its next CRL is built. It requires a quorum."},
		{Name: KeyAttestationShow, Method: get, Path: "/v1/key/attestation", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Attestation{}, Doing: "fetching the attestation",
			Doc: "Returns the attestation that a device signed when it generated a key version, " +
				"with the device's certificates, or the reason why there is none."},
		{Name: KeyAttestationAdd, Method: post, Path: "/v1/key/attestation", Who: operatorRoles(),
			Request: KeyAttestationRequest{}, Response: Key{}, Changes: true, Doing: "storing the attestation",
			Doc: "Adds a device's attestation to an imported key version. The node does not verify it, " +
				"and never replaces an existing one."},
		{Name: KeyEnable, Method: post, Path: "/v1/key/enable", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "enabling the key",
			Doc: "Enables key versions that were disabled."},
		{Name: KeyDisable, Method: post, Path: "/v1/key/disable", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "disabling the key",
			Doc: "Disables key versions, so that they cannot be used."},
		{Name: KeyEnableMarked, Method: post, Path: "/v1/key/enable-marked", Who: userRoles(), Verb: VerbManage,
			Request: KeyMarkRequest{}, Response: Key{}, Changes: true, Doing: "enabling the marked versions",
			Doc: "Enables only the key versions that were disabled with the specified mark. " +
				"Succeeds even if there are none."},
		{Name: KeyDisableMarked, Method: post, Path: "/v1/key/disable-marked", Who: userRoles(), Verb: VerbManage,
			Request: KeyMarkRequest{}, Response: Key{}, Changes: true, Doing: "disabling the key with a mark",
			Doc: "Disables key versions, and marks those that were enabled. The mark is cleared when a version is " +
				"enabled, deleted or disabled in any other way, and by a restore or recovery."},
		{Name: KeyDelete, Method: post, Path: "/v1/key/delete", Who: userRoles(), Verb: VerbManage,
			Request: KeyDeleteRequest{}, Response: Key{}, Changes: true, Doing: "deleting the key",
			Doc: "Schedules key versions for deletion. They are destroyed on all nodes after a waiting period."},
		{Name: KeyUndelete, Method: post, Path: "/v1/key/undelete", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "cancelling the deletion",
			Doc: "Cancels a pending deletion. Accepts the same version ranges as a deletion."},
		{Name: KeyLabels, Method: post, Path: "/v1/key/labels", Who: userRoles(), Verb: VerbManage,
			Request: KeyLabelsRequest{}, Response: Key{}, Changes: true, Doing: "replacing the labels",
			Doc: "Replaces the labels of a key."},
		{Name: KeyDestroyExcept, Method: post, Path: "/v1/key/destroy-except", Who: operatorRoles(),
			Request: DestroyExceptRequest{}, Response: Key{}, Changes: true, Doing: "waiving the confirmation",
			Doc: "Marks a key version as destroyed, except on nodes that will not confirm the destruction."},
	}
}

// The names of the routes for approval rules, and for requesting approvals in advance.
const (
	KeyRuleList = "key.rules"
	KeyRuleSet  = "key.rule"
	KeyUses     = "key.request"
)

func ruleRoutes() []Route {
	return []Route{
		{Name: KeyRuleList, Method: get, Path: "/v1/key/rules", Who: append(readerRoles(), Approver),
			Query: KeyRuleQuery{}, Response: KeyRules{}, Doing: "fetching the approval rules",
			Doc: "Lists the approval rules of keys."},
		{Name: KeyRuleSet, Method: post, Path: "/v1/key/rule", Who: operatorRoles(),
			Request: KeyRuleRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that changes a key's approval rule. " +
				"The current rule determines who must approve the change. If there is no rule, the operators must."},
		{Name: KeyUses, Method: post, Path: "/v1/key/request", Who: userRoles(),
			Request: KeyUsesRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that grants the caller a number of operations with a key that requires approval, " +
				"or returns an identical ceremony that is already open. " +
				"A single operation opens its own ceremony automatically."},
	}
}

// The names of the routes for cryptographic operations.
const (
	KeySign    = "key.sign"
	KeyVerify  = "key.verify"
	KeyEncrypt = "key.encrypt"
	KeyDecrypt = "key.decrypt"
	KeyDerive  = "key.derive"
	KeyMAC     = "key.mac"
	Random     = "random"
)

func keyOperationRoutes() []Route {
	return []Route{
		{Name: KeySign, Method: post, Path: "/v1/key/sign", Who: userRoles(), Verb: VerbSign,
			Request: SignRequest{}, Response: SignResponse{}, Doing: "signing",
			Doc: "Signs digests, or whole messages for Ed25519." + itemsDoc},
		{Name: KeyVerify, Method: post, Path: "/v1/key/verify", Who: userRoles(), Verb: VerbVerify,
			Request: VerifyRequest{}, Response: VerifyResponse{}, Doing: "verifying",
			Doc: "Verifies a signature with the public key that the cluster stores."},
		{Name: KeyEncrypt, Method: post, Path: "/v1/key/encrypt", Who: userRoles(), Verb: VerbEncrypt,
			Request: EncryptRequest{}, Response: EncryptResponse{}, Doing: "encrypting",
			Doc: "Encrypts data with AES-GCM in the device, or with RSA-OAEP using the public key." + itemsDoc},
		{Name: KeyDecrypt, Method: post, Path: "/v1/key/decrypt", Who: userRoles(), Verb: VerbDecrypt,
			Request: DecryptRequest{}, Response: DecryptResponse{}, Doing: "decrypting",
			Doc: "Decrypts data." + itemsDoc},
		{Name: KeyDerive, Method: post, Path: "/v1/key/derive", Who: userRoles(), Verb: VerbDerive,
			Request: DeriveRequest{}, Response: DeriveResponse{}, Doing: "deriving the shared secret",
			Doc: "Derives a shared secret from a peer's public key, using ECDH."},
		{Name: KeyMAC, Method: post, Path: "/v1/key/mac", Who: userRoles(), Verb: VerbMAC,
			Request: MACRequest{}, Response: MACResponse{}, Doing: "computing the MAC",
			Doc: "Computes an AES-CMAC or an HMAC." + itemsDoc},
		{Name: Random, Method: get, Path: "/v1/random", Who: userRoles(), Verb: VerbRandom,
			Query: RandomQuery{}, Response: RandomResponse{}, Doing: "fetching random bytes",
			Doc: "Returns random bytes from the device's own generator."},
	}
}

// itemsDoc is appended to the Doc of each route that accepts a batch of items.
const itemsDoc = " Accepts a batch of inputs in the items field, unless the key requires approval. " +
	"Check each result for an error, and resend any items that have no result."
