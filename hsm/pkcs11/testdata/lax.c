/*
 * A token that accepts a template and ignores a part of it. NAME.so.lax has a word and an attribute
 * in hexadecimal:
 *
 *     generate, unwrap, create  keys that are made in this way get the opposite value
 *     store                     the same for create, but not for session objects
 *     show                      the attribute can be read, whatever CKA_SENSITIVE says
 *     hide                      the attribute cannot be read
 *     nounwrap                  keys of this class are not unwrapped
 *     public 0                  no object is private
 */
#include "vendor.h"

static int lax(const char *word, CK_ULONG value)
{
	char asked[16];
	unsigned long which;
	FILE *file = beside("lax", "r");
	if (file == NULL)
		return 0;
	int is = fscanf(file, "%15s %lx", asked, &which) == 2 && strcmp(asked, word) == 0 && which == value;
	fclose(file);
	return is;
}

static CK_RV ignore(struct object o)
{
	const char *how = o.given ? "create" : has_type(o.template, o.count, CKA_CLASS) ? "unwrap" : "generate";
	int stored = o.given && has_attribute(o.template, o.count, CKA_TOKEN, CK_TRUE);
	if (has_type(o.template, o.count, CKA_UNWRAP_TEMPLATE)) /* SoftHSM2 would enforce it */
		return CKR_ATTRIBUTE_TYPE_INVALID;
	if (strcmp(how, "unwrap") == 0 && lax("nounwrap", o.class))
		return CKR_MECHANISM_INVALID;
	for (CK_ULONG i = 0; i < o.count; i++)
		if (lax(how, o.template[i].type) || (stored && lax("store", o.template[i].type)))
			*(CK_BBOOL *)o.template[i].pValue ^= 1;
		else if (o.template[i].type == CKA_PRIVATE && lax("public", 0))
			*(CK_BBOOL *)o.template[i].pValue = CK_FALSE;
	return CKR_OK;
}

static CK_RV get(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o, CK_ATTRIBUTE_PTR t, CK_ULONG count)
{
	for (CK_ULONG i = 0; i < count; i++)
		if (lax("hide", t[i].type))
			return CKR_ATTRIBUTE_TYPE_INVALID;
	CK_RV rv = real->C_GetAttributeValue(s, o, t, count);
	if (rv != CKR_ATTRIBUTE_SENSITIVE || !lax("show", t->type))
		return rv;
	t->ulValueLen = 32;
	if (t->pValue != NULL)
		memset(t->pValue, 7, 32);
	return CKR_OK;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	wrapping[0].type = CKM_AES_KEY_WRAP_KWP;
	wrapping[0].standard = 1;
	refused = ignore;
	CK_RV rv = over_softhsm_as_vendor(list);
	ours.C_GetAttributeValue = get;
	return rv;
}
