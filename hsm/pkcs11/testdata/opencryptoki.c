/*
 * Behaves like the soft token of openCryptoki 3.27: it has no serial number and PINs of 4 to 8
 * characters. The SO can do nothing with objects while it has the factory's SO-PIN, and a new PIN must
 * differ from the old one. C_UnwrapKey refuses CKA_EXTRACTABLE, and makes a key that is not sensitive.
 */
#include "vendor.h"

static int expired, so; /* the SO-PIN must be changed; the SO is logged in */
static CK_OBJECT_HANDLE readable; /* the last unwrapped key, until it is made sensitive */

static CK_RV token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
	CK_RV rv = real->C_GetTokenInfo(slot, info);
	if (rv != CKR_OK)
		return rv;
	padded(info->serialNumber, sizeof info->serialNumber, "");
	padded(info->manufacturerID, sizeof info->manufacturerID, "IBM");
	padded(info->model, sizeof info->model, "Soft");
	info->ulMinPinLen = 4;
	info->ulMaxPinLen = 8;
	if (expired)
		info->flags |= CKF_SO_PIN_TO_BE_CHANGED;
	return rv;
}

static int is_pin(CK_ULONG size) { return size >= 4 && size <= 8; }

static CK_RV init_token(CK_SLOT_ID slot, CK_UTF8CHAR_PTR pin, CK_ULONG size, CK_UTF8CHAR_PTR label)
{
	return is_pin(size) ? real->C_InitToken(slot, pin, size, label) : CKR_PIN_INCORRECT;
}

static CK_RV init_pin(CK_SESSION_HANDLE s, CK_UTF8CHAR_PTR pin, CK_ULONG size)
{
	return is_pin(size) ? real->C_InitPIN(s, pin, size) : CKR_PIN_LEN_RANGE;
}

static CK_RV set_pin(CK_SESSION_HANDLE s, CK_UTF8CHAR_PTR old, CK_ULONG olds, CK_UTF8CHAR_PTR new, CK_ULONG news)
{
	if (olds == news && memcmp(old, new, news) == 0)
		return CKR_PIN_INVALID;
	CK_RV rv = is_pin(news) ? real->C_SetPIN(s, old, olds, new, news) : CKR_PIN_LEN_RANGE;
	if (rv == CKR_OK && so)
		expired = 0;
	return rv;
}

static CK_RV login(CK_SESSION_HANDLE s, CK_USER_TYPE user, CK_UTF8CHAR_PTR pin, CK_ULONG size)
{
	CK_RV rv = real->C_Login(s, user, pin, size);
	so = rv == CKR_OK && user == CKU_SO;
	if (so)
		expired = size == 8 && memcmp(pin, "87654321", 8) == 0;
	return rv;
}

static CK_RV logout(CK_SESSION_HANDLE s)
{
	so = 0;
	return real->C_Logout(s);
}

static CK_RV pin_expired(struct object o) { return so && expired ? CKR_PIN_EXPIRED : CKR_OK; }

static CK_RV find_init(CK_SESSION_HANDLE s, CK_ATTRIBUTE_PTR template, CK_ULONG count)
{
	return so && expired ? CKR_PIN_EXPIRED : real->C_FindObjectsInit(s, template, count);
}

static CK_RV unwrap_readable(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_BYTE_PTR wrapped,
	CK_ULONG size, CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	if (has_attribute(template, count, CKA_EXTRACTABLE, CK_TRUE))
		return CKR_ATTRIBUTE_READ_ONLY;
	CK_BBOOL yes = CK_TRUE;
	CK_ATTRIBUTE longer[count + 1];
	memcpy(longer, template, count * sizeof *template);
	longer[count] = (CK_ATTRIBUTE){CKA_EXTRACTABLE, &yes, sizeof yes};
	CK_RV rv = unwrap_key(s, m, under, wrapped, size, longer, count + 1, key);
	if (rv == CKR_OK)
		readable = *key;
	return rv;
}

static CK_RV get_attributes(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE key, CK_ATTRIBUTE_PTR template, CK_ULONG count)
{
	CK_RV rv = real->C_GetAttributeValue(s, key, template, count);
	for (CK_ULONG i = 0; i < count && key == readable; i++)
		if (template[i].type == CKA_SENSITIVE && template[i].pValue != NULL)
			*(CK_BBOOL *)template[i].pValue = CK_FALSE;
	return rv;
}

static CK_RV set_attributes(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE key, CK_ATTRIBUTE_PTR template, CK_ULONG count)
{
	if (!has_attribute(template, count, CKA_SENSITIVE, CK_TRUE))
		return real->C_SetAttributeValue(s, key, template, count);
	if (key == readable)
		readable = CK_INVALID_HANDLE;
	return CKR_OK;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	wrapping[0].type = CKM_AES_KEY_WRAP_KWP;
	wrapping[0].standard = 1;
	refused = pin_expired;
	CK_RV rv = over_softhsm_as_vendor(list);
	ours.C_GetTokenInfo = token_info;
	ours.C_InitToken = init_token;
	ours.C_InitPIN = init_pin;
	ours.C_SetPIN = set_pin;
	ours.C_UnwrapKey = unwrap_readable;
	ours.C_GetAttributeValue = get_attributes;
	ours.C_SetAttributeValue = set_attributes;
	ours.C_Login = login;
	ours.C_Logout = logout;
	ours.C_FindObjectsInit = find_init;
	return rv;
}
