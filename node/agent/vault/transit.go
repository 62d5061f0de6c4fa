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
	{writes, "hmac/{key}", makeHMAC, hmacFields},
	{writes, "hmac/{key}/{hash}", makeHMAC, hmacFields},
	{lists, "keys", listKeys, table{"after": reading(asText), "limit": reading(asNumber)}},
	{reads, "keys/{key}", readKey, table{"context": needless(asData)}}, // no key is derived
	{writes, "keys/{key}", createKey, createFields},
	{deletes, "keys/{key}", deleteKey, nil},
	{writes, "keys/{key}/rotate", rotateKey, managedFields},
	{writes, "keys/{key}/config", configureKey, configFields},
	{writes, "keys/{key}/trim", trimKey, table{"min_available_version": reading(asCount)}},
	{writes, "keys/{key}/csr", signRequest, table{"version": reading(asCount), "csr": reading(asText)}},
	{writes, "keys/{key}/set-certificate", setCertificate, table{"version": reading(asCount), "certificate_chain": reading(asText)}},
	{reads, "export/{type}/{key}", export, exportFields},
	{reads, "export/{type}/{key}/{version}", export, exportFields},
	{writes, "random", randomBytes, randomFields},
	{writes, "random/{bytes}", randomBytes, randomFields},
	{writes, "random/{source}", randomBytes, randomFields},
	{writes, "random/{source}/{bytes}", randomBytes, randomFields},
	{writes, "hash", hash, hashFields},
	{writes, "hash/{hash}", hash, hashFields},
	{reads, "config/keys", configureUpsert, nil},
	{writes, "config/keys", configureUpsert, table{"disable_upsert": reading(asFlag)}},
	{reads, "cache-config", configureCache, nil},
	{writes, "cache-config", configureCache, table{"size": reading(asCount)}},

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
	managedFields = table{
		"managed_key_name": refusing(asText, onlyDevices),
		"managed_key_id":   refusing(asText, onlyDevices),
		"external_key_ref": refusing(asText, onlyDevices),
	}
	contextField  = table{"context": refusing(asText, notDerived)}
	derivedFields = table{
		"derived":               refusing(asFlag, notDerived),
		"convergent_encryption": refusing(asFlag, notDerived),
	}
	paddingField = refusing(asText, onlyOAEP, "oaep").lenient(forKeys(keytype.AES))
	cipherFields = table{
		// Vault ignores the context for a key that is not derived, and Ceph always sends one. It must not become
		// associated data: what Vault has encrypted with an imported key would not decrypt.
		"context":         refusing(asText, noContext).lenient(isText),
		"nonce":           refusing(asText, notDerived),
		"associated_data": reading(asData).in(ofEither),
		"padding_scheme":  paddingField,
	}
	encryptingFields = cipherFields.with(derivedFields).with(table{"iv": refusing(asText, notDerived), "encrypt_padding_scheme": paddingField})
	batchFields      = table{
		"batch_input": reading(asItems),
		"reference":   reading(asText).in(ofEither).lenient(anywhere),
	}
	schemeFields = contextField.with(batchFields).with(table{
		"input":                payload(asData),
		"hash_algorithm":       reading(asText).or(defaultHash).lenient(hashIsSettled),
		"algorithm":            reading(asText).or(defaultHash).lenient(hashIsSettled),
		"prehashed":            reading(asFlag).lenient(inItems(forKeys(keytype.Ed25519))),
		"signature_algorithm":  reading(asOneOf("pss", "pkcs1v15")).or("pss").lenient(inItems(withoutPadding)),
		"marshaling_algorithm": reading(asOneOf("asn1", "jws")).or("asn1"),
		"salt_length":          reading(asSalt).lenient(inItems(withoutPadding)),
		"signature_context":    refusing(asText, "the devices sign with pure Ed25519 and ML-DSA, without a context").lenient(forKeys(keytype.EC, keytype.RSA)),
	})
	settingFields = contextField.with(derivedFields).with(table{
		"exportable":             refusing(asFlag, stays),
		"allow_plaintext_backup": refusing(asFlag, stays),
		"auto_rotate_period":     reading(orOff(asPeriod)),
		"parameter_set":          refusing(asText, noPQC),
		"hybrid_key_type_ec":     refusing(asText, noPQC),
		"hybrid_key_type_pqc":    refusing(asText, noPQC),
	})
)

// The fields of each operation.
var (
	encryptFields = encryptingFields.with(batchFields).with(table{
		"plaintext":                     payload(asData),
		"key_version":                   reading(asCount).in(ofEither),
		"partial_failure_response_code": reading(asNumber).lenient(anywhere),
		"type":                          needless(asText), // of the key to make if there is none, and none is made
	})
	decryptFields = cipherFields.with(batchFields).with(table{
		"decrypt_padding_scheme":        paddingField,
		"ciphertext":                    payload(asText),
		"partial_failure_response_code": reading(asNumber).lenient(anywhere),
	})
	rewrapFields = encryptingFields.with(batchFields).with(table{
		"decrypt_padding_scheme": paddingField,
		"ciphertext":             payload(asText),
		"key_version":            reading(asCount).in(ofEither),
	})
	dataKeyFields = encryptingFields.with(table{
		"bits":        reading(asNumber).or(256),
		"key_version": reading(asCount),
	})
	signFields = schemeFields.with(table{
		"key_version": reading(asCount).in(ofEither),
		"salt_length": reading(asSalt).lenient(inItems(saltIsUsual)),
	})
	verifyFields = schemeFields.with(table{
		"signature":  payload(asText),
		"hmac":       payload(orOff(asText)),
		"cmac":       refusing(asText, noCMAC),
		"mac_length": refusing(asNumber, noCMAC).lenient(forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA, keytype.RSA)),
	})
	hmacFields = batchFields.with(table{
		"input":       payload(asData),
		"algorithm":   reading(asText).or(defaultHash),
		"key_version": reading(asCount).in(ofEither),
	})
	createFields = settingFields.with(managedFields).with(table{"type": reading(asText), "key_size": reading(orOff(asNumber))})
	configFields = settingFields.with(table{
		"key_size":               refusing(asNumber, "the size of a key does not change"),
		"deletion_allowed":       reading(asFlag),
		"min_decryption_version": reading(asCount),
		"min_encryption_version": reading(orOff(asCount)),
	})
	exportFields = table{"format": reading(asOneOf("pem", "der", "raw"))}
	randomFields = table{
		"bytes":  reading(asNumber).or(32).lenient(bytesInPath),
		"format": reading(asOneOf("base64", "hex")).or("base64"),
		"source": needless(asOneOf("platform", "seal", "all")), // the bytes always come from a device
	}
	hashFields = table{
		"input":     reading(asData),
		"algorithm": reading(asText).or(defaultHash),
		"format":    reading(asOneOf("hex", "base64")).or("hex"),
	}
)
