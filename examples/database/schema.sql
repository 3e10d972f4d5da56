create table tasks (
    id integer primary key generated always as identity,
    title text not null,
    done boolean not null default false
);

-- Changes that are committed, but not published yet.
create table outbox (id bigint primary key generated always as identity, change jsonb not null);

create function record_change() returns trigger language plpgsql as $$
declare
    change jsonb := case tg_op
        when 'DELETE' then jsonb_build_object('deleted', old.id)
        else jsonb_build_object('task', new)
    end;
begin
    -- Pages load a new snapshot in place of a change that does not fit into a message.
    if tg_op = 'TRUNCATE' or octet_length(change::text) > 1000000 then
        change := '{"reload": true}';
    end if;
    insert into outbox (change) values (change);
    notify outbox;
    return null;
end $$;

create trigger record_change after insert or update or delete on tasks for each row execute function record_change();
create trigger record_truncate after truncate on tasks execute function record_change();
