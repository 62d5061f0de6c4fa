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
	KeyAttestationShow = "key.attestation"
	KeyAttestationAdd  = "key.attestation-add"
	KeyImportOpen      = "key.import-open"
	KeyImportSend      = "key.import-send"
)

// keyRoutes returns the routes for managing keys and their versions. See [Route] for the fields.
//
// In the summaries, a key's named clients are the clients to which the key is restricted. A mark is a tag that lets a
// program re-enable only the versions that it disabled itself.
func keyRoutes() []Route {
	return []Route{
		{Name: KeyList, Method: get, Path: "/v1/keys", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyListQuery{}, Response: Keys{}, Doing: "listing keys",
			Doc: "A page of the keys that the caller may see, by name."},
		{Name: KeyShow, Method: get, Path: "/v1/key", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Key{}, Doing: "asking for the key",
			Doc: "One key with its versions."},
		{Name: KeyLastUses, Method: get, Path: "/v1/key/last-uses", Who: []Who{Operator, User, Auditor},
			Verb: VerbManage, Query: KeyQuery{}, Response: LastUses{}, Doing: "asking who used the key",
			Doc: "Who last used each version of a key, or one version. The node asks all members."},
		{Name: KeyPublic, Method: get, Path: "/v1/key/public", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: PublicKey{}, Doing: "asking for the public key",
			Doc: "The public half of one version. AES keys have none and are refused with not_allowed."},
		{Name: KeyCreate, Method: post, Path: "/v1/keys", Who: userRoles(), Verb: VerbCreate,
			Request: KeyCreateRequest{}, Response: Key{}, Changes: true, Doing: "making the key",
			Doc: "Makes a key. The answer comes when it is committed and proven."},
		{Name: KeyImport, Method: post, Path: "/v1/key/import", Who: operatorRoles(),
			Request: KeyImportRequest{}, Response: Key{}, Changes: true, Doing: "importing the key",
			Doc: "Takes over a key that was wrapped under the cluster's DKEK elsewhere. The answer comes when it is committed and proven."},
		{Name: KeyImportOpen, Method: post, Path: "/v1/key/import/open", Who: operatorRoles(),
			Request: PrivateImportRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that imports private keys which are not wrapped. It names the one node that gets them, with a key to encrypt them to."},
		{Name: KeyImportSend, Method: post, Path: "/v1/key/import/keys", Who: operatorRoles(),
			Request: PrivateKeysRequest{}, Response: Ceremony{}, Doing: "sending the keys",
			Doc: "Hands the encrypted keys to that node. It imports them when the ceremony is approved, and then ends it."},
		{Name: KeyExport, Method: post, Path: "/v1/key/export", Who: operatorRoles(),
			Request: KeyExportRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that lets one version of a key out, wrapped under the DKEK."},
		{Name: KeyFetch, Method: post, Path: "/v1/key/export/file", Who: operatorRoles(),
			Request: KeyFileRequest{}, Response: KeyFile{}, Changes: true, Doing: "fetching the wrapped key",
			Doc: "Hands out the file of an approved export to the operator who opened it, until the export expires. Each fetch is recorded first."},
		{Name: KeyRotate, Method: post, Path: "/v1/key/rotate", Who: userRoles(), Verb: VerbRotate,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "adding a version",
			Doc: "Adds a version and makes it the newest."},
		{Name: KeySchedule, Method: post, Path: "/v1/key/schedule", Who: userRoles(), Verb: VerbRotate,
			Request: KeyScheduleRequest{}, Response: Key{}, Changes: true, Doing: "setting the schedule",
			Doc: "Sets or ends the schedule on which a key is rotated."},
		{Name: KeySet, Method: post, Path: "/v1/key/set", Who: operatorRoles(),
			Request: KeySetRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that changes the named clients or the copies of a key. The operators approve it, and the approvers of its rule."},
		{Name: KeyCertificateShow, Method: get, Path: "/v1/key/certificate", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Certificate{}, Doing: "asking for the certificate",
			Doc: "The certificate chain of one version."},
		{Name: KeyCertificateSet, Method: post, Path: "/v1/key/certificate", Who: userRoles(), Verb: VerbManage,
			Request: KeyCertificateRequest{}, Response: Key{}, Changes: true, Doing: "storing the certificate",
			Doc: "Replaces or removes the certificate chain of one version. A chain that is out of order or for another key is refused."},
		{Name: KeyAttestationShow, Method: get, Path: "/v1/key/attestation", Who: keyListerRoles(), Verb: VerbList,
			Query: KeyQuery{}, Response: Attestation{}, Doing: "asking for the attestation",
			Doc: "What a device signed when it made one version, with its certificates, or why there is no statement."},
		{Name: KeyAttestationAdd, Method: post, Path: "/v1/key/attestation", Who: operatorRoles(),
			Request: KeyAttestationRequest{}, Response: Key{}, Changes: true, Doing: "storing the attestation",
			Doc: "Adds a device's statement to an imported version. It replaces none, and the node does not verify it."},
		{Name: KeyEnable, Method: post, Path: "/v1/key/enable", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "enabling the key",
			Doc: "Lets disabled versions be used again."},
		{Name: KeyDisable, Method: post, Path: "/v1/key/disable", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "disabling the key",
			Doc: "Keeps versions from being used."},
		{Name: KeyEnableMarked, Method: post, Path: "/v1/key/enable-marked", Who: userRoles(), Verb: VerbManage,
			Request: KeyMarkRequest{}, Response: Key{}, Changes: true, Doing: "enabling the marked versions",
			Doc: "Enables only the versions that have this mark. It is no error if none has."},
		{Name: KeyDisableMarked, Method: post, Path: "/v1/key/disable-marked", Who: userRoles(), Verb: VerbManage,
			Request: KeyMarkRequest{}, Response: Key{}, Changes: true, Doing: "disabling the key with a mark",
			Doc: "Disables versions, and marks those that were enabled. " +
				"Any other disabling clears the mark, as do enabling, a deletion, a restore and a recovery."},
		{Name: KeyDelete, Method: post, Path: "/v1/key/delete", Who: userRoles(), Verb: VerbManage,
			Request: KeyDeleteRequest{}, Response: Key{}, Changes: true, Doing: "deleting the key",
			Doc: "Starts the wait after which versions are destroyed everywhere."},
		{Name: KeyUndelete, Method: post, Path: "/v1/key/undelete", Who: userRoles(), Verb: VerbManage,
			Request: KeyRequest{}, Response: Key{}, Changes: true, Doing: "calling the deletion off",
			Doc: "Cancels a pending deletion. The key may have ranges of versions, as in a deletion."},
		{Name: KeyLabels, Method: post, Path: "/v1/key/labels", Who: userRoles(), Verb: VerbManage,
			Request: KeyLabelsRequest{}, Response: Key{}, Changes: true, Doing: "replacing the labels",
			Doc: "Replaces the labels of a key."},
		{Name: KeyDestroyExcept, Method: post, Path: "/v1/key/destroy-except", Who: operatorRoles(),
			Request: DestroyExceptRequest{}, Response: Key{}, Changes: true, Doing: "waiving the confirmation",
			Doc: "Marks a version as destroyed except on nodes that will not confirm it."},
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
			Query: KeyRuleQuery{}, Response: KeyRules{}, Doing: "asking for the rules",
			Doc: "The rules of keys that need approvals."},
		{Name: KeyRuleSet, Method: post, Path: "/v1/key/rule", Who: operatorRoles(),
			Request: KeyRuleRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that changes the rule of a key. The present rule says who approves it; without one, the operators do."},
		{Name: KeyUses, Method: post, Path: "/v1/key/request", Who: userRoles(),
			Request: KeyUsesRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that permits the caller a number of uses of a key that needs approvals, or answers with the open one that asks for the " +
				"same. A single use opens its own ceremony."},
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
			Doc: "Checks a signature under the replicated public key."},
		{Name: KeyEncrypt, Method: post, Path: "/v1/key/encrypt", Who: userRoles(), Verb: VerbEncrypt,
			Request: EncryptRequest{}, Response: EncryptResponse{}, Doing: "encrypting",
			Doc: "Encrypts: AES-GCM in the device, RSA-OAEP under the public key." + itemsDoc},
		{Name: KeyDecrypt, Method: post, Path: "/v1/key/decrypt", Who: userRoles(), Verb: VerbDecrypt,
			Request: DecryptRequest{}, Response: DecryptResponse{}, Doing: "decrypting",
			Doc: "Decrypts." + itemsDoc},
		{Name: KeyDerive, Method: post, Path: "/v1/key/derive", Who: userRoles(), Verb: VerbDerive,
			Request: DeriveRequest{}, Response: DeriveResponse{}, Doing: "agreeing on the secret",
			Doc: "Agrees with a peer's public key by ECDH."},
		{Name: KeyMAC, Method: post, Path: "/v1/key/mac", Who: userRoles(), Verb: VerbMAC,
			Request: MACRequest{}, Response: MACResponse{}, Doing: "making the MAC",
			Doc: "Computes an AES-CMAC or an HMAC." + itemsDoc},
		{Name: Random, Method: get, Path: "/v1/random", Who: userRoles(), Verb: VerbRandom,
			Query: RandomQuery{}, Response: RandomResponse{}, Doing: "fetching random bytes",
			Doc: "Random bytes from the device's own generator."},
	}
}

// itemsDoc is appended to the Doc of each route that accepts a batch of items.
const itemsDoc = " Takes many inputs as items, unless the key needs approvals. Check each result's error, " +
	"and send those items again that have no result."
