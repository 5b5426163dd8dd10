/* Lists of things that end with their owner. */
#include "lib/net/loop.h"

void owned_init(struct owned *list)
{
    list->prev = list->next = list;
}

void owned_add(struct owned *list, struct owned *o, void (*drop)(struct owned *o))
{
    o->drop = drop;
    o->prev = list->prev;
    o->next = list;
    o->prev->next = o->next->prev = o;
}

void owned_remove(struct owned *o)
{
    if (!o->next)
        return;
    o->prev->next = o->next;
    o->next->prev = o->prev;
    o->prev = o->next = NULL;
}

void owned_drop_all(struct owned *list)
{
    while (list->next != list)
        list->next->drop(list->next);
}
