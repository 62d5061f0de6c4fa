package vault

import "github.com/keycustodian/keycustodian/internal/keys/keytype"

// Why an operation or a field of Vault's is refused.
const (
	notDerived  = "the devices derive no keys and choose the nonce themselves"
	noContext   = "no key is derived, so every context gives the same result; associated_data binds a ciphertext"
	stays       = "no key leaves the custodians in the clear"
	onlyDevices = "every key is in the custodians' own devices"
	onlyOAEP    = "RSA keys encrypt only with oaep here"
	noCMAC      = "this API computes no CMAC; use hmac, or nodectl key mac"
	noPQC       = "there are no hybrid keys, and the type names ML-DSA's parameter set: mldsa-44, mldsa-65 or mldsa-87"
	noImport    = "an operator imports keys, also those that Vault has exported, with nodectl key import"
	noSoft      = "restoring would enable a key that an operator may have disabled; use nodectl key disable and nodectl key enable"
)

// ofMount has the paths below a mount.
var ofMount = []endpoint{
	{writes, "encrypt/{key}", encrypt, encryptFields},
	{writes, "decrypt/{key}", decrypt, decryptFields},
	{writes, "rewrap/{key}", rewrap, rewrapFields},
	{writes, "datakey/{kind}/{key}", dataKey, dataKeyFields},
	{writes, "sign/{key}", sign, signFields},
	{writes, "sign/{key}/{hash}", sign, signFields},
	{writes, "verify/{key}", verify, verifyFields},
	{writes, "verify/{key}/{hash}", verify, verifyFields},
	{writes, "hmac/{key}", computeHMAC, hmacFields},
	{writes, "hmac/{key}/{hash}", computeHMAC, hmacFields},
	{lists, "keys", listKeys, fieldTable{"after": supported(asText), "limit": supported(asNumber)}},
	{reads, "keys/{key}", readKey, fieldTable{"context": noEffect(asData)}}, // no key is derived
	{writes, "keys/{key}", createKey, createFields},
	{deletes, "keys/{key}", deleteKey, nil},
	{writes, "keys/{key}/rotate", rotateKey, managedFields},
	{writes, "keys/{key}/config", configureKey, configFields},
	{writes, "keys/{key}/trim", trimKey, fieldTable{"min_available_version": supported(asCount)}},
	{writes, "keys/{key}/csr", createCSR, fieldTable{"version": supported(asCount), "csr": supported(asText)}},
	{writes, "keys/{key}/set-certificate", setCertificate, fieldTable{"version": supported(asCount), "certificate_chain": supported(asText)}},
	{reads, "export/{type}/{key}", export, exportFields},
	{reads, "export/{type}/{key}/{version}", export, exportFields},
	{writes, "random", randomBytes, randomFields},
	{writes, "random/{bytes}", randomBytes, randomFields},
	{writes, "random/{source}", randomBytes, randomFields},
	{writes, "random/{source}/{bytes}", randomBytes, randomFields},
	{writes, "hash", hash, hashFields},
	{writes, "hash/{hash}", hash, hashFields},
	{reads, "config/keys", configureUpsert, nil},
	{writes, "config/keys", configureUpsert, fieldTable{"disable_upsert": supported(asFlag)}},
	{reads, "cache-config", configureCache, nil},
	{writes, "cache-config", configureCache, fieldTable{"size": supported(asCount)}},

	// These come before the paths of longer mounts: a success would make the client believe that its key is stored.
	{writes, "restore", never("restore: the custodians bring their keys back by themselves"), nil},
	{writes, "restore/{key}", never("restore: the custodians bring their keys back by themselves"), nil},
	{writes, "keys/{key}/import", never("import: " + noImport), nil},
	{writes, "keys/{key}/import_version", never("import_version: " + noImport), nil},
}

// unsupported has the paths below a mount that only refuse. They are tried last, so that they hide no mount of their name.
var unsupported = []endpoint{
	{reads, "export/{export}/{key}", refuseExport, nil},
	{reads, "export/{export}/{key}/{version}", refuseExport, nil},
	{writes, "cmac/{key}", never("cmac: " + noCMAC), nil},
	{writes, "cmac/{key}/{bytes}", never("cmac: " + noCMAC), nil},
	{reads, "backup/{key}", never("backup: " + stays + "; every key has an encrypted backup already"), nil},
	{reads, "byok-export/{any}/{key}", never("byok-export: a key leaves the custodians only wrapped under their DKEK, with nodectl key export"), nil},
	{reads, "byok-export/{any}/{key}/{version}", never("byok-export: a key leaves the custodians only wrapped under their DKEK, with nodectl key export"), nil},
	{reads, "wrapping_key", never("wrapping_key: " + noImport), nil},
	{writes, "derive-key/{key}", never("derive-key: the devices do not keep an agreed secret as a key; nodectl key derive returns it"), nil},
	{deletes, "keys/{key}/soft-delete", never("soft-delete: " + noSoft), nil},
	{writes, "keys/{key}/soft-delete-restore", never("soft-delete-restore: " + noSoft), nil},
}

// The fields of OpenBao, Vault and Vault Enterprise that several operations share.
var (
	managedFields = fieldTable{
		"managed_key_name": rejected(asText, onlyDevices),
		"managed_key_id":   rejected(asText, onlyDevices),
		"external_key_ref": rejected(asText, onlyDevices),
	}
	contextField  = fieldTable{"context": rejected(asText, notDerived)}
	derivedFields = fieldTable{
		"derived":               rejected(asFlag, notDerived),
		"convergent_encryption": rejected(asFlag, notDerived),
	}
	paddingField = rejected(asText, onlyOAEP, "oaep").lenient(forKeys(keytype.AES))
	cipherFields = fieldTable{
		// Vault ignores the context for a key that is not derived, and Ceph always sends one. It must not become
		// associated data: what Vault has encrypted with an imported key would not decrypt.
		"context":         rejected(asText, noContext).lenient(isText),
		"nonce":           rejected(asText, notDerived),
		"associated_data": supported(asData).in(perRequestOrItem),
		"padding_scheme":  paddingField,
	}
	encryptingFields = cipherFields.with(derivedFields).with(fieldTable{"iv": rejected(asText, notDerived), "encrypt_padding_scheme": paddingField})
	batchFields      = fieldTable{
		"batch_input": supported(asItems),
		"reference":   supported(asText).in(perRequestOrItem).lenient(anywhere),
	}
	schemeFields = contextField.with(batchFields).with(fieldTable{
		"input":                payload(asData),
		"hash_algorithm":       supported(asText).withDefault(defaultHash).lenient(hashIsRedundant),
		"algorithm":            supported(asText).withDefault(defaultHash).lenient(hashIsRedundant),
		"prehashed":            supported(asFlag).lenient(inItems(forKeys(keytype.Ed25519))),
		"signature_algorithm":  supported(asOneOf("pss", "pkcs1v15")).withDefault("pss").lenient(inItems(withoutPadding)),
		"marshaling_algorithm": supported(asOneOf("asn1", "jws")).withDefault("asn1"),
		"salt_length":          supported(asSalt).lenient(inItems(withoutPadding)),
		"signature_context":    rejected(asText, "the devices sign with pure Ed25519 and ML-DSA, without a context").lenient(forKeys(keytype.EC, keytype.RSA)),
	})
	settingFields = contextField.with(derivedFields).with(fieldTable{
		"exportable":             rejected(asFlag, stays),
		"allow_plaintext_backup": rejected(asFlag, stays),
		"auto_rotate_period":     supported(orOff(asPeriod)),
		"parameter_set":          rejected(asText, noPQC),
		"hybrid_key_type_ec":     rejected(asText, noPQC),
		"hybrid_key_type_pqc":    rejected(asText, noPQC),
	})
)

// The fields of each operation.
var (
	encryptFields = encryptingFields.with(batchFields).with(fieldTable{
		"plaintext":                     payload(asData),
		"key_version":                   supported(asCount).in(perRequestOrItem),
		"partial_failure_response_code": supported(asNumber).lenient(anywhere),
		"type":                          noEffect(asText), // of the key to make if there is none, and none is made
	})
	decryptFields = cipherFields.with(batchFields).with(fieldTable{
		"decrypt_padding_scheme":        paddingField,
		"ciphertext":                    payload(asText),
		"partial_failure_response_code": supported(asNumber).lenient(anywhere),
	})
	rewrapFields = encryptingFields.with(batchFields).with(fieldTable{
		"decrypt_padding_scheme": paddingField,
		"ciphertext":             payload(asText),
		"key_version":            supported(asCount).in(perRequestOrItem),
	})
	dataKeyFields = encryptingFields.with(fieldTable{
		"bits":        supported(asNumber).withDefault(256),
		"key_version": supported(asCount),
	})
	signFields = schemeFields.with(fieldTable{
		"key_version": supported(asCount).in(perRequestOrItem),
		"salt_length": supported(asSalt).lenient(inItems(saltIsDefault)),
	})
	verifyFields = schemeFields.with(fieldTable{
		"signature":  payload(asText),
		"hmac":       payload(orOff(asText)),
		"cmac":       rejected(asText, noCMAC),
		"mac_length": rejected(asNumber, noCMAC).lenient(forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA, keytype.RSA)),
	})
	hmacFields = batchFields.with(fieldTable{
		"input":       payload(asData),
		"algorithm":   supported(asText).withDefault(defaultHash),
		"key_version": supported(asCount).in(perRequestOrItem),
	})
	createFields = settingFields.with(managedFields).with(fieldTable{"type": supported(asText), "key_size": supported(orOff(asNumber))})
	configFields = settingFields.with(fieldTable{
		"key_size":               rejected(asNumber, "the size of a key does not change"),
		"deletion_allowed":       supported(asFlag),
		"min_decryption_version": supported(asCount),
		"min_encryption_version": supported(orOff(asCount)),
	})
	exportFields = fieldTable{"format": supported(asOneOf("pem", "der", "raw"))}
	randomFields = fieldTable{
		"bytes":  supported(asNumber).withDefault(32).lenient(bytesInPath),
		"format": supported(asOneOf("base64", "hex")).withDefault("base64"),
		"source": noEffect(asOneOf("platform", "seal", "all")), // the bytes always come from a device
	}
	hashFields = fieldTable{
		"input":     supported(asData),
		"algorithm": supported(asText).withDefault(defaultHash),
		"format":    supported(asOneOf("hex", "base64")).withDefault("hex"),
	}
)
