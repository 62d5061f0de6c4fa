/*
 * SoftHSM2 with quirks of other modules, each of which a file next to this module enables:
 *
 *     NAME.so.writes  only this module can read its wrapped EC keys (Kryoptic 1.5.2, with Ed25519)
 *     NAME.so.reads   it reads only the wrapped EC key that it wrote last
 *     NAME.so.raw     raw RSA is listed but does not decrypt, and OAEP works with SHA-256 (Kryoptic)
 *     NAME.so.serial  C_InitToken changes the serial number (Kryoptic)
 *     NAME.so.nul     the serial number starts with NUL bytes (wolfPKCS11)
 *     NAME.so.ecdh    ECDH is refused
 *     NAME.so.once    the next unwrapping of an EC key fails
 *     NAME.so.busy    every unwrapping of an EC key is cancelled
 *     NAME.so.usages  HMAC keys must not have CKA_UNWRAP in their template, and key pairs must
 *
 * Only one session at a time may wrap or decrypt.
 */
#include "softhsm.h"

static CK_BYTE last[4096]; /* the last wrapped key */
static int own_oaep;       /* this module removes the padding of the current decryption */

static int has(const char *quirk)
{
	FILE *file = beside(quirk, "r");
	if (file != NULL)
		fclose(file);
	return file != NULL;
}

static void invert(CK_BYTE_PTR bytes, CK_ULONG size)
{
	for (CK_ULONG i = 0; i < size; i++)
		bytes[i] ^= 0xFF;
}

static CK_RV wrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_OBJECT_HANDLE key, CK_BYTE_PTR out, CK_ULONG_PTR size)
{
	CK_KEY_TYPE type;
	CK_ATTRIBUTE attribute = {CKA_KEY_TYPE, &type, sizeof type};
	CK_RV rv = real->C_WrapKey(s, m, under, key, out, size);
	if (rv != CKR_OK || out == NULL || real->C_GetAttributeValue(s, key, &attribute, 1) != CKR_OK || type != CKK_EC)
		return rv;
	memcpy(last, out, *size);
	if (has("writes"))
		invert(out, *size);
	return rv;
}

static CK_RV unwrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_BYTE_PTR wrapped, CK_ULONG size,
	CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	CK_BYTE copy[size];
	memcpy(copy, wrapped, size);
	for (CK_ULONG i = 0; i < count; i++) {
		if (template[i].type != CKA_KEY_TYPE || *(CK_KEY_TYPE *)template[i].pValue != CKK_EC)
			continue;
		if (has("busy"))
			return CKR_FUNCTION_CANCELED;
		static int failed;
		if (has("once") && !failed++)
			return CKR_FUNCTION_FAILED;
		if (has("reads") && memcmp(wrapped, last, size) != 0)
			return CKR_DEVICE_ERROR;
		if (has("writes"))
			invert(copy, size);
	}
	return real->C_UnwrapKey(s, m, under, copy, size, template, count, key);
}

static CK_RV derive(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE base, CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	return has("ecdh") ? CKR_MECHANISM_INVALID : real->C_DeriveKey(s, m, base, template, count, key);
}

static int names_unwrap(CK_ATTRIBUTE_PTR template, CK_ULONG count)
{
	for (CK_ULONG i = 0; i < count; i++)
		if (template[i].type == CKA_UNWRAP)
			return 1;
	return 0;
}

static CK_RV generate(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	if (has("usages") && m->mechanism == CKM_GENERIC_SECRET_KEY_GEN && names_unwrap(template, count))
		return CKR_TEMPLATE_INCONSISTENT;
	return real->C_GenerateKey(s, m, template, count, key);
}

static CK_RV generate_pair(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_ATTRIBUTE_PTR public, CK_ULONG publics,
	CK_ATTRIBUTE_PTR private, CK_ULONG privates, CK_OBJECT_HANDLE_PTR public_key, CK_OBJECT_HANDLE_PTR private_key)
{
	if (has("usages") && !names_unwrap(private, privates))
		return CKR_TEMPLATE_INCOMPLETE;
	return real->C_GenerateKeyPair(s, m, public, publics, private, privates, public_key, private_key);
}

static CK_RV decrypt_init(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE key)
{
	CK_MECHANISM raw = {CKM_RSA_X_509, NULL, 0};
	if (has("raw") && m->mechanism == CKM_RSA_X_509)
		return CKR_GENERAL_ERROR;
	own_oaep = has("raw") && m->mechanism == CKM_RSA_PKCS_OAEP && ((CK_RSA_PKCS_OAEP_PARAMS *)m->pParameter)->hashAlg == CKM_SHA256;
	return real->C_DecryptInit(s, own_oaep ? &raw : m, key);
}

static CK_RV decrypt(CK_SESSION_HANDLE s, CK_BYTE_PTR in, CK_ULONG size, CK_BYTE_PTR out, CK_ULONG_PTR outs)
{
	CK_RV rv = real->C_Decrypt(s, in, size, out, outs);
	if (rv != CKR_OK || out == NULL || !own_oaep)
		return rv;
	void *softhsm = dlopen("/usr/lib/softhsm/libsofthsm2.so", RTLD_NOW); /* which has loaded OpenSSL */
	void *sha256 = ((void *(*)(void))dlsym(softhsm, "EVP_sha256"))();
	int (*unpad)(void *, int, void *, int, int, void *, int, void *, void *) = dlsym(softhsm, "RSA_padding_check_PKCS1_OAEP_mgf1");
	CK_BYTE padded[*outs];
	memcpy(padded, out, *outs);
	int length = unpad(out, *outs, padded, *outs, size, NULL, 0, sha256, sha256);
	*outs = length < 0 ? 0 : length;
	return length < 0 ? CKR_ENCRYPTED_DATA_LEN_RANGE : CKR_OK;
}

/* init_token counts the initialisations in the length of NAME.so.serial. */
static CK_RV init_token(CK_SLOT_ID slot, CK_UTF8CHAR_PTR pin, CK_ULONG size, CK_UTF8CHAR_PTR label)
{
	CK_RV rv = real->C_InitToken(slot, pin, size, label);
	FILE *file = rv == CKR_OK ? beside("serial", "a") : NULL;
	if (file != NULL) {
		fputc('.', file);
		fclose(file);
	}
	return rv;
}

static CK_RV token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
	CK_RV rv = real->C_GetTokenInfo(slot, info);
	if (rv != CKR_OK || !(info->flags & CKF_TOKEN_INITIALIZED))
		return rv;
	if (has("nul"))
		memcpy(info->serialNumber, "\0\0\0\0\0\0\0\0\0\0\0\0\0\0" "01", 16);
	FILE *file = beside("serial", "r");
	if (file != NULL) {
		fseek(file, 0, SEEK_END);
		memcpy(info->serialNumber, "serial-0        ", 16);
		info->serialNumber[7] += ftell(file);
		fclose(file);
	}
	return rv;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	CK_RV rv = over_softhsm(list);
	ours.C_WrapKey = wrap;
	ours.C_UnwrapKey = unwrap;
	ours.C_DeriveKey = derive;
	ours.C_GenerateKey = generate;
	ours.C_GenerateKeyPair = generate_pair;
	ours.C_DecryptInit = decrypt_init;
	ours.C_Decrypt = decrypt;
	ours.C_InitToken = init_token;
	ours.C_GetTokenInfo = token_info;
	return rv;
}
