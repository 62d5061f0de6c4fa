/*
 * Behaves like the module of AWS CloudHSM: its owner makes users and their passwords, and the
 * module changes none of them. There are keys only, all private, with the attributes of the
 * vendor's tables. The HSM chooses the nonce of AES-GCM, and encrypts or decrypts up to 16 KiB at once.
 */
#include "vendor.h"

static int user; /* is logged in */

static int unfit(struct object o, CK_ATTRIBUTE_TYPE type)
{
	int private = o.class == CKO_PRIVATE_KEY, public = o.class == CKO_PUBLIC_KEY, ec = o.type == CKK_EC;
	switch (type) {
	case CKA_SIGN_RECOVER:
	case CKA_VERIFY_RECOVER:
		return 1;
	case CKA_DECRYPT:
	case CKA_UNWRAP:
		return public || (private && ec);
	case CKA_ENCRYPT:
	case CKA_WRAP:
		return private || (public && ec);
	case CKA_SIGN:
		return public;
	case CKA_VERIFY:
		return private;
	}
	return 0;
}

static CK_RV may_create(struct object o)
{
	if (!user)
		return CKR_USER_NOT_LOGGED_IN;
	if (o.class != CKO_PRIVATE_KEY && o.class != CKO_PUBLIC_KEY && o.class != CKO_SECRET_KEY)
		return CKR_ATTRIBUTE_VALUE_INVALID;
	if (has_attribute(o.template, o.count, CKA_PRIVATE, CK_FALSE) || has_attribute(o.template, o.count, CKA_MODIFIABLE, CK_FALSE))
		return CKR_ATTRIBUTE_VALUE_INVALID;
	for (CK_ULONG i = 0; i < o.count; i++)
		if (unfit(o, o.template[i].type))
			return CKR_ATTRIBUTE_TYPE_INVALID;
	return CKR_OK;
}

static CK_RV find_init(CK_SESSION_HANDLE s, CK_ATTRIBUTE_PTR template, CK_ULONG count)
{
	if (!user)
		return CKR_USER_NOT_LOGGED_IN;
	return number(template, count, CKA_CLASS, CKO_SECRET_KEY) == CKO_DATA ? CKR_ATTRIBUTE_VALUE_INVALID : real->C_FindObjectsInit(s, template, count);
}

static CK_RV login(CK_SESSION_HANDLE s, CK_USER_TYPE type, CK_UTF8CHAR_PTR pin, CK_ULONG size)
{
	if (type != CKU_USER)
		return CKR_USER_TYPE_INVALID;
	if (memchr(pin, ':', size) == NULL)
		return CKR_PIN_INCORRECT;
	CK_RV rv = real->C_Login(s, type, pin, size);
	user = rv == CKR_OK;
	return rv;
}

static CK_RV logout(CK_SESSION_HANDLE s)
{
	user = 0;
	return real->C_Logout(s);
}

static CK_RV finalize(void *reserved)
{
	user = 0;
	return real->C_Finalize(reserved);
}

static CK_RV encrypt_init(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE key)
{
	static const CK_BYTE zeros[12];
	CK_GCM_PARAMS *gcm = m->pParameter;
	if (m->mechanism == CKM_AES_GCM) {
		if (gcm->ulIvLen != sizeof zeros || memcmp(gcm->pIv, zeros, sizeof zeros) != 0)
			return CKR_MECHANISM_PARAM_INVALID;
		real->C_GenerateRandom(s, gcm->pIv, sizeof zeros);
	}
	return real->C_EncryptInit(s, m, key);
}

static CK_RV encrypt(CK_SESSION_HANDLE s, CK_BYTE_PTR data, CK_ULONG size, CK_BYTE_PTR out, CK_ULONG_PTR outs)
{
	return size > 16 << 10 ? CKR_DATA_LEN_RANGE : real->C_Encrypt(s, data, size, out, outs);
}

static CK_RV decrypt(CK_SESSION_HANDLE s, CK_BYTE_PTR data, CK_ULONG size, CK_BYTE_PTR out, CK_ULONG_PTR outs)
{
	return size > (16 << 10) + 16 ? CKR_ENCRYPTED_DATA_LEN_RANGE : real->C_Decrypt(s, data, size, out, outs);
}

static CK_RV token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
	CK_RV rv = real->C_GetTokenInfo(slot, info);
	if (rv == CKR_OK) {
		padded(info->manufacturerID, sizeof info->manufacturerID, "Marvell Semiconductors, Inc.");
		info->ulMinPinLen = 8;
	}
	return rv;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	wrapping[0].type = 0x8000216F; /* CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD */
	wrapping[0].standard = 1;
	refused = may_create;
	CK_RV rv = over_softhsm_as_vendor(list);
	ours.C_InitToken = (CK_C_InitToken)missing;
	ours.C_InitPIN = (CK_C_InitPIN)missing;
	ours.C_SetPIN = (CK_C_SetPIN)missing;
	ours.C_CopyObject = (CK_C_CopyObject)missing;
	ours.C_SetAttributeValue = (CK_C_SetAttributeValue)missing;
	ours.C_FindObjectsInit = find_init;
	ours.C_Login = login;
	ours.C_Logout = logout;
	ours.C_Finalize = finalize;
	ours.C_EncryptInit = encrypt_init;
	ours.C_Encrypt = encrypt;
	ours.C_Decrypt = decrypt;
	ours.C_GetTokenInfo = token_info;
	return rv;
}
