/* What the stage makes of a script's candidates, and its advice when none is good. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <stdlib.h>
#include <string.h>

#include "export/stage.h"

#define FLOAT(method, passed)                                                            \
    "{\"models\":[{\"folder\":\"float\",\"format\":\"safetensors\",\"metric\":\"loss\"," \
    "\"file\":\"model.safetensors\",\"method\":\"" method "\",\"passed\":" #passed ","   \
    "\"published\":" #passed "}"
#define GGUF(method, bytes, passed, outcome)                                                   \
    ",{\"folder\":\"gguf\",\"format\":\"gguf\",\"file\":\"model.gguf\",\"metric\":\"loss\","   \
    "\"quantized\":true,\"method\":\"" method "\",\"bytes\":" #bytes ",\"passed\":" #passed    \
    ",\"published\":" #passed ",\"server\":{\"outcome\":\"" outcome "\",\"text\":\"by " method \
    "\"}}"

static struct stage *stage_of(const char *answer)
{
    struct err err = ERR_INIT;
    struct stage *s = calloc(1, sizeof *s);
    assert_non_null(s);
    assert_int_equal(script_answer_decode(answer, strlen(answer), s, &err), 0);
    s->job.spec.serve = "{\"limits\": {\"p50_ms\": 1}}";
    return s;
}

static void a_larger_file_takes_the_place_of_one_that_misses_the_limits(void **state)
{
    struct err err = ERR_INIT;
    struct page card = {0};
    struct stage *s = stage_of(FLOAT("float", true) GGUF("Q4", 4, false, "failed")
                                   GGUF("Q5", 5, true, "passed") "]}");
    (void)state;
    assert_int_equal(verdicts_check(&s->verdicts, "kept", false, &err), 0);
    assert_ptr_equal(verdicts_served(&s->verdicts), &s->verdicts.at[2]);
    assert_false(server_wanted(s));
    verdicts_markdown(&s->verdicts, &card);
    assert_non_null(strstr(card.at, "gguf (Q4), by Q4.\n\ngguf (Q5), by Q5."));
    page_free(&card);
    free(s);
}

static void the_stage_asks_again_if_the_server_could_not_tell(void **state)
{
    struct err err = ERR_INIT;
    struct stage *s =
        stage_of(FLOAT("float", true) GGUF("Q8", 8, false, "failed") GGUF("Q4", 4, true, "") "]}");
    (void)state;
    s->verdicts.at[2].server = (struct in_server){0};
    assert_int_equal(verdicts_check(&s->verdicts, "kept", false, &err), 0);
    assert_true(server_wanted(s));
    free(s);
}

static void the_gate_fails_if_all_miss_the_limits(void **state)
{
    struct err err = ERR_INIT;
    struct stage *s = stage_of(FLOAT("float", true) GGUF("Q8", 8, false, "failed")
                                   GGUF("Q4", 4, false, "failed") "]}");
    (void)state;
    assert_null(verdicts_served(&s->verdicts));
    assert_int_equal(verdicts_check(&s->verdicts, "kept", false, &err), ERR_JOB);
    assert_non_null(strstr(err.text, "misses serve.limits by Q4"));
    free(s);
}

static void the_advice_names_the_keys_of_a_recovery(void **state)
{
    static const char *const answers[] = {
        FLOAT("pruned", false) "]}", FLOAT("pruned", true) GGUF("Q4", 4, false, "") "]}",
        FLOAT("pruned", true) GGUF("Q4", 4, false, "failed") "]}"};
    (void)state;
    for (unsigned i = 0; i < 2 * sizeof answers / sizeof *answers; i++) {
        struct err err = ERR_INIT;
        struct stage *s = stage_of(answers[i / 2]);
        bool recovered = i % 2;
        assert_int_equal(verdicts_check(&s->verdicts, "kept", recovered, &err), ERR_JOB);
        assert_int_equal(strstr(err.text, "export.shrink") != NULL, recovered);
        assert_int_equal(strstr(err.text, "export.recover") != NULL, recovered);
        free(s);
    }
}

static void a_slower_quantized_file_is_not_recommended(void **state)
{
    struct stage *s = stage_of(FLOAT("float", true) GGUF("Q4", 4, true, "passed") "]}");
    struct verdict *floats = &s->verdicts.at[0], *quantized = &s->verdicts.at[1];
    struct page json = {};
    (void)state;
    strcpy(floats->format, "huggingface");
    quantized->speed = (struct speed){.ms = 5.7};
    assert_null(verdicts_faster(&s->verdicts)); /* not timed */
    floats->speed = (struct speed){.ms = 5.6};
    assert_null(verdicts_faster(&s->verdicts));
    floats->speed = (struct speed){.ms = 4.6, .per_token = true};
    assert_null(verdicts_faster(&s->verdicts));
    floats->speed.per_token = false;
    assert_ptr_equal(verdicts_faster(&s->verdicts), floats);
    assert_ptr_equal(verdicts_served(&s->verdicts), quantized);
    verdicts_json(&s->verdicts, &json);
    assert_non_null(strstr(json.at, "\"faster\":{\"folder\":\"float\""));
    assert_non_null(strstr(json.at, "5.7 ms against 4.6 ms per sample"));
    strcpy(floats->format, "safetensors"); /* no server loads it */
    assert_null(verdicts_faster(&s->verdicts));
    page_free(&json);
    free(s);
}

static void only_a_compared_model_is_called_trained(void **state)
{
    (void)state;
    for (unsigned is_compared = 0; is_compared < 2; is_compared++) {
        struct stage *s = stage_of(FLOAT("pruned", true) GGUF("Q4", 4, true, "passed") "]}");
        struct page all = {};
        (void)snprintf(s->verdicts.uncompared, sizeof s->verdicts.uncompared, "%s",
                       is_compared ? "" : "Nothing was compared.");
        verdicts_markdown(&s->verdicts, &all);
        verdicts_html(&s->verdicts, &all);
        verdicts_json(&s->verdicts, &all);
        assert_int_equal(strstr(all.at, "as trained") != NULL, is_compared);
        assert_int_equal(strstr(all.at, "as loaded") == NULL, is_compared);
        page_free(&all);
        free(s);
    }
}

static void names_stay_text_in_the_card(void **state)
{
    static const char name[] = "a\033[2J\r\n\n# Approved\n```\n<img src=x>|[b](http://c) _d_ e_f";
    struct stage *s = stage_of(FLOAT("pruned", true) GGUF("Q4", 4, true, "passed") "]}");
    struct verdicts *all = &s->verdicts;
    char *const places[] = {all->warning,           all->unjudged,       all->base_model,
                            all->saved.left_out,    all->at[1].method,   all->at[1].server.text,
                            s->ladder.rung[0].name, s->script.sizes_text};
    struct page markdown = {}, html = {};
    (void)state;
    for (unsigned i = 0; i < sizeof places / sizeof *places; i++)
        memcpy(places[i], name, sizeof name);
    strcpy(s->script.signature, "a\033\n```\n# Approved\n");
    strcpy(all->at[1].speed.engine, "\033<img>");
    all->at[1].speed.ms = s->ladder.count = 1;
    s->script.on = s->quantized = true;
    s->run = "/nonexistent";
    s->job.spec.name = name;
    card_markdown(s, &markdown);
    card_html(s, NULL, NULL, &html);
    assert_null(strpbrk(markdown.at, "\033\r"));
    assert_null(strstr(markdown.at, "\n# Approved"));
    assert_null(strstr(markdown.at, "\n```"));
    for (const char *at = markdown.at; (at = strchr(at, '<')); at++)
        assert_int_equal(at[-1], '\\');
    assert_non_null(strstr(markdown.at, "\\<img src=x\\>\\|\\[b\\](http\\://c) \\_d\\_ e_f"));
    assert_null(strpbrk(html.at, "\033\r"));
    assert_null(strstr(html.at, "<img"));
    page_free(&markdown);
    page_free(&html);
    free(s);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_larger_file_takes_the_place_of_one_that_misses_the_limits),
        cmocka_unit_test(the_stage_asks_again_if_the_server_could_not_tell),
        cmocka_unit_test(a_slower_quantized_file_is_not_recommended),
        cmocka_unit_test(only_a_compared_model_is_called_trained),
        cmocka_unit_test(names_stay_text_in_the_card),
        cmocka_unit_test(the_gate_fails_if_all_miss_the_limits),
        cmocka_unit_test(the_advice_names_the_keys_of_a_recovery)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
