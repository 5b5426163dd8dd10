#include "jobs/secrets.h"

#include <ctype.h>
#include <string.h>

#include "base/base.h"

#define TOKEN_BYTES_MIN 20 /* a shorter value of `token` is a word of a vocabulary */

/* `token` alone is too common, as in added_tokens.json and next_token.yaml. */
static const char *const secret_names[] = {
    "secret",          "credential",      "password",    "api_key",    "api-key",
    "apikey",          "hf_token",        "api_token",   "auth_token", "access_token",
    "service_account", "service-account", "kaggle.json", NULL};
static const char *const secret_texts[] = {"PRIVATE KEY-----", "AGE-SECRET-KEY-", "client-key-data",
                                           NULL};
/* The ends of keys, in lower case and without `_` and `-`. */
static const char *const secret_keys[] = {
    "secret",      "password",  "passwd",  "apikey",   "secretkey", "accesskey",    "privatekey",
    "accesstoken", "authtoken", "hftoken", "hubtoken", "apitoken",  "refreshtoken", "sessiontoken"};
static const char *const no_values[] = {"null", "none", "true", "false"};

static bool has_word(const char *text, const char *const *list)
{
    while (*list && !strcasestr(text, *list))
        list++;
    return *list != NULL;
}

static size_t word_bytes(const char *text)
{
    size_t n = 0;
    while (isalnum((unsigned char)text[n]) || text[n] == '_' || text[n] == '-')
        n++;
    return n;
}

static bool is_word(const char *text, const char *word)
{
    return word_bytes(text) == strlen(word) && strncasecmp(text, word, strlen(word)) == 0;
}

static bool is_secret_key(const char *key)
{
    const size_t n = word_bytes(key);
    for (unsigned i = 0; i < ARRAY_LEN(secret_keys); i++) {
        size_t left = strlen(secret_keys[i]);
        for (size_t at = n; at && left; at--)
            if (tolower((unsigned char)key[at - 1]) == secret_keys[i][left - 1])
                left--;
            else if (isalnum((unsigned char)key[at - 1]))
                break;
        if (!left)
            return true;
    }
    return false;
}

/* The literal that follows a key, or NULL. References and placeholders are no literals. */
static const char *literal_after(const char *at, bool is_python)
{
    const bool is_key_quoted = *at == '"' || *at == '\'';
    at += is_key_quoted;
    at += strspn(at, " \t");
    if (*at != ':' && *at != '=')
        return NULL;
    at += 1 + strspn(at + 1, is_key_quoted ? " \t\r\n" : " \t");
    if (*at == '"' || *at == '\'')
        return strchr("\"'${<?:,] \r\n", at[1]) ? NULL : at + 1;
    for (unsigned i = 0; i < ARRAY_LEN(no_values); i++)
        if (is_word(at, no_values[i]))
            return NULL;
    /* Code names a variable here, and a vocabulary has lines such as `"secret": 3595`. */
    return is_python || (is_key_quoted && isdigit((unsigned char)*at)) ||
                   strchr("${[<?~!%*#=,}\r\n", *at)
               ? NULL
               : at;
}

/* postgres://name:password@host */
static bool is_url_with_password(const char *at)
{
    if (strncmp(at, "://", strlen("://")) != 0)
        return false;
    at += strlen("://");
    at += strcspn(at, ":/@ \t\r\n\"'");
    if (*at++ != ':' || strchr("${<%*@", *at))
        return false;
    return at[strcspn(at, "/@ \t\r\n\"'")] == '@';
}

bool secrets_in_text(const char *text, bool is_python)
{
    for (const char *at = text; *at;) {
        const size_t n = word_bytes(at);
        const char *value = n ? literal_after(at + n, is_python) : NULL;
        if (value && (is_secret_key(at) || (is_word(at, "viaduct") && is_word(value, "v1")) ||
                      (is_word(at, "token") && word_bytes(value) >= TOKEN_BYTES_MIN)))
            return true;
        if (is_url_with_password(at))
            return true;
        if (strncmp(at, "${", 2) == 0)
            at += strcspn(at, "}\n");
        else
            at += n ? n : 1;
    }
    return has_word(text, secret_texts);
}

/* Kubernetes mounts plain files through `..data`. */
bool secrets_in_name(const char *path)
{
    const char *slash = strrchr(path, '/'), *part = slash ? slash + 1 : path;
    for (const char *dot = path; (dot = strchr(dot, '.')); dot++)
        if ((dot == path || dot[-1] == '/') && dot[1] != '.')
            return true;
    return has_word(path, secret_names) || is_word(part, "token") || is_secret_key(part);
}
