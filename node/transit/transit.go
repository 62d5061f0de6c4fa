package transit

import (
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file declares the endpoints of Vault's Transit engine. Each has a method, a path pattern, a handler and a table
// of request fields. A pattern is relative to the mount: the leading part of the path, which prefixes the key's name.
// segmentPatterns restricts what a placeholder matches. For example, {type} matches only public-key and
// certificate-chain, whereas {export} also matches the types that cannot be exported.
//
// In the tables, asText, asFlag and the like are decoders, and orOff extends a decoder to accept false and 0:
//
//   - supported(decoder) is a field that the handler reads.
//   - payload(decoder) is the operation's input. In a batch, each item of batch_input has its own.
//   - noEffect(decoder) is accepted, but cannot change the result.
//   - rejected(decoder, reason, harmless...) is refused, unless its value is zero or one of harmless.
//   - in(perRequestOrItem) also accepts the field inside an item.
//   - lenient(condition) ignores an unacceptable value with a warning if the condition holds. For example,
//     forKeys(keytype.AES) holds for AES keys, and inItems limits a condition to fields inside items.
//   - a.with(b) merges two tables. If both have a field, the entry in b is used.

// These are the reasons given for refusing unsupported operations and fields.
var (
	notDerived = "the devices do not derive keys; omit the field, because an AES key binds each ciphertext to its " +
		"context anyway. For signatures, use a separate key for each context"
	noOwnNonce    = "the devices always generate the nonce themselves; omit the field"
	noExport      = "keys never leave the cluster unencrypted"
	notExportable = noExport + "; omit the field, because every key has an encrypted backup already"
	onlyDevices   = "all keys are stored in the cluster's own devices"
	onlyOAEP      = "only oaep is supported for RSA encryption"
	noCMAC        = "this API cannot compute a CMAC; " + hints.For(cause.TransitCMAC)
	noPQC         = "there are no hybrid keys; to select an ML-DSA parameter set, use the type mldsa-44, " +
		"mldsa-65 or mldsa-87"
	noImport     = hints.For(cause.TransitImport)
	noSoftDelete = "restoring would enable a key that an operator may have disabled; " +
		hints.For(cause.TransitSoftDelete)
)

// transitEndpoints lists the endpoints below a mount.
var transitEndpoints = []endpoint{
	{opWrite, "encrypt/{key}", encrypt, encryptFields},
	{opWrite, "decrypt/{key}", decrypt, decryptFields},
	{opWrite, "rewrap/{key}", rewrap, rewrapFields},
	{opWrite, "datakey/{kind}/{key}", dataKey, dataKeyFields},
	{opWrite, "sign/{key}", sign, signFields},
	{opWrite, "sign/{key}/{hash}", sign, signFields},
	{opWrite, "verify/{key}", verify, verifyFields},
	{opWrite, "verify/{key}/{hash}", verify, verifyFields},
	{opWrite, "hmac/{key}", computeHMAC, hmacFields},
	{opWrite, "hmac/{key}/{hash}", computeHMAC, hmacFields},
	{opList, "keys", listKeys, fieldTable{"after": supported(asText), "limit": supported(asNumber)}},
	{opRead, "keys/{key}", readKey, fieldTable{"context": noEffect(asData)}}, // no key is derived
	{opWrite, "keys/{key}", createKey, createFields},
	{opDelete, "keys/{key}", deleteKey, nil},
	{opWrite, "keys/{key}/rotate", rotateKey, managedFields},
	{opWrite, "keys/{key}/config", configureKey, configFields},
	{opWrite, "keys/{key}/trim", trimKey, fieldTable{"min_available_version": supported(asCount)}},
	{opWrite, "keys/{key}/csr", createCSR, fieldTable{"version": supported(asCount), "csr": supported(asText)}},
	{opWrite, "keys/{key}/set-certificate", setCertificate,
		fieldTable{"version": supported(asCount), "certificate_chain": supported(asText)}},
	{opRead, "export/{type}/{key}", export, exportFields},
	{opRead, "export/{type}/{key}/{version}", export, exportFields},
	{opWrite, "random", randomBytes, randomFields},
	{opWrite, "random/{bytes}", randomBytes, randomFields},
	{opWrite, "random/{source}", randomBytes, randomFields},
	{opWrite, "random/{source}/{bytes}", randomBytes, randomFields},
	{opWrite, "hash", hash, hashFields},
	{opWrite, "hash/{hash}", hash, hashFields},
	{opRead, "config/keys", configureUpsert, nil},
	{opWrite, "config/keys", configureUpsert, fieldTable{"disable_upsert": supported(asFlag)}},
	{opRead, "cache-config", configureCache, nil},
	{opWrite, "cache-config", configureCache, fieldTable{"size": supported(asCount)}},

	// A mount may contain slashes, so one path can match several patterns. Unlike unsupportedEndpoints, these refusals
	// take precedence over a match with a longer mount. If such a path were routed to another operation, its success
	// would make the client assume that its key had been stored.
	{opWrite, "restore", notSupported("restore: the cluster restores keys to its devices automatically"), nil},
	{opWrite, "restore/{key}", notSupported("restore: the cluster restores keys to its devices automatically"), nil},
	{opWrite, "keys/{key}/import", notSupported("import: " + noImport), nil},
	{opWrite, "keys/{key}/import_version", notSupported("import_version: " + noImport), nil},
}

// unsupportedEndpoints lists endpoints below a mount that refuse every request. They are tried last, so that they do
// not shadow a mount whose path contains a segment such as "backup".
var unsupportedEndpoints = []endpoint{
	{opRead, "export/{export}/{key}", refuseExport, nil},
	{opRead, "export/{export}/{key}/{version}", refuseExport, nil},
	{opWrite, "cmac/{key}", notSupported("cmac: " + noCMAC), nil},
	{opWrite, "cmac/{key}/{bytes}", notSupported("cmac: " + noCMAC), nil},
	{opRead, "backup/{key}", notSupported("backup: " + noExport + "; every key has an encrypted backup already"), nil},
	{opRead, "byok-export/{any}/{key}", notSupported(
		"byok-export: keys can only be exported wrapped under the cluster's DKEK; " +
			hints.For(cause.TransitExport)), nil},
	{opRead, "byok-export/{any}/{key}/{version}", notSupported(
		"byok-export: keys can only be exported wrapped under the cluster's DKEK; " +
			hints.For(cause.TransitExport)), nil},
	{opRead, "wrapping_key", notSupported("wrapping_key: " + noImport), nil},
	{opWrite, "derive-key/{key}", notSupported(
		"derive-key: the devices cannot store a shared secret as a key; " + hints.For(cause.TransitDerive)), nil},
	{opDelete, "keys/{key}/soft-delete", notSupported("soft-delete: " + noSoftDelete), nil},
	{opWrite, "keys/{key}/soft-delete-restore", notSupported("soft-delete-restore: " + noSoftDelete), nil},
}

// These fields of OpenBao, Vault and Vault Enterprise are shared by several operations.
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
		"context":         supported(orOff(asData)).in(perItemOnly),
		"nonce":           rejected(asText, noOwnNonce),
		"associated_data": supported(asData).in(perItemOnly),
		"padding_scheme":  paddingField,
	}
	encryptingFields = cipherFields.with(derivedFields).with(fieldTable{
		"iv": rejected(asText, noOwnNonce), "encrypt_padding_scheme": paddingField,
	})
	batchFields = fieldTable{
		"batch_input": supported(asItems),
		"reference":   supported(asText).in(perRequestOrItem).lenient(anywhere),
	}
	schemeFields = contextField.with(batchFields).with(fieldTable{
		"input":          payload(asData),
		"hash_algorithm": supported(asText).withDefault(defaultHash).lenient(hashIsRedundant),
		"algorithm":      supported(asText).withDefault(defaultHash).lenient(hashIsRedundant),
		"prehashed":      supported(asFlag).lenient(inItems(forKeys(keytype.Ed25519))),
		"signature_algorithm": supported(asOneOf("pss", "pkcs1v15")).withDefault("pss").
			lenient(inItems(withoutPadding)),
		"marshaling_algorithm": supported(asOneOf("asn1", "jws")).withDefault("asn1"),
		"salt_length":          supported(asSalt).lenient(inItems(withoutPadding)),
		"signature_context": rejected(asText, "the devices sign with pure Ed25519 and ML-DSA, without a context").
			lenient(forKeys(keytype.EC, keytype.RSA)),
	})
	settingFields = contextField.with(derivedFields).with(fieldTable{
		"exportable":             rejected(asFlag, notExportable),
		"allow_plaintext_backup": rejected(asFlag, notExportable),
		"auto_rotate_period":     supported(orOff(asPeriod)),
		"parameter_set":          rejected(asText, noPQC),
		"hybrid_key_type_ec":     rejected(asText, noPQC),
		"hybrid_key_type_pqc":    rejected(asText, noPQC),
	})
)

// These tables declare the fields of the individual operations.
var (
	encryptFields = encryptingFields.with(batchFields).with(fieldTable{
		"plaintext":                     payload(asData),
		"key_version":                   supported(asCount).in(perItemOnly),
		"partial_failure_response_code": supported(asNumber).lenient(anywhere),
		"type":                          noEffect(asText), // Vault uses it to create a missing key
	})
	decryptFields = cipherFields.with(batchFields).with(fieldTable{
		"decrypt_padding_scheme":        paddingField,
		"ciphertext":                    payload(asText),
		"partial_failure_response_code": supported(asNumber).lenient(anywhere),
	})
	rewrapFields = encryptingFields.with(batchFields).with(fieldTable{
		"decrypt_padding_scheme": paddingField,
		"ciphertext":             payload(asText),
		"key_version":            supported(asCount).in(perItemOnly),
	})
	dataKeyFields = encryptingFields.with(fieldTable{
		"bits":        supported(asNumber).withDefault(256),
		"key_version": supported(asCount),
	})
	signFields = schemeFields.with(fieldTable{
		"key_version": supported(asCount),
		"salt_length": supported(asSalt).lenient(inItems(saltIsDefault)),
	})
	verifyFields = schemeFields.with(fieldTable{
		"signature": payload(asText),
		"hmac":      payload(orOff(asText)),
		"cmac":      rejected(asText, noCMAC),
		"mac_length": rejected(asNumber, noCMAC).
			lenient(forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA, keytype.RSA)),
	})
	hmacFields = batchFields.with(fieldTable{
		"input":          payload(asData),
		"algorithm":      supported(asText).withDefault(defaultHash),
		"hash_algorithm": supported(asText).withDefault(defaultHash),
		"key_version":    supported(asCount),
	})
	createFields = settingFields.with(managedFields).with(fieldTable{
		"type": supported(asText), "key_size": supported(orOff(asNumber)),
	})
	configFields = settingFields.with(fieldTable{
		"key_size":               rejected(asNumber, "the size of a key cannot be changed"),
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
		"input":          supported(asData),
		"algorithm":      supported(asText).withDefault(defaultHash),
		"hash_algorithm": supported(asText).withDefault(defaultHash),
		"format":         supported(asOneOf("hex", "base64")).withDefault("hex"),
	}
)
