-- One object of each usual kind. The owner's role is OWNER, and the application's is APP.
create extension citext;
create schema util authorization OWNER;
grant create on schema public to OWNER;
set role OWNER;
create function util.positive(numeric) returns bool language sql immutable as 'select $1 > 0';
create type span as range (subtype = float8);
create type mood as enum ('low');
create sequence ticket;
select nextval('ticket');
create table customer (id serial primary key, mail citext unique, visits int not null default 0, size span, mood mood,
    kind varchar(9) check (kind in ('a', 'b')));
create table sale (id int generated always as identity, day int, customer int references customer,
    price numeric check (util.positive(price)), primary key (id, day)) partition by range (day);
create table sale_1 partition of sale for values from (0) to (10);
create index on sale (customer);
create function visit() returns trigger language plpgsql security definer as
    'begin update customer set visits = visits + 1 where id = new.customer; return new; end';
create trigger usual after insert on sale for each row execute function visit();
create function stamp() returns trigger language plpgsql as 'begin new.visits = new.visits + 100; return new; end';
create trigger always before insert on customer for each row execute function stamp();
alter table customer enable always trigger always;
create materialized view z_total as select sum(price) from sale;
create view shown as select * from z_total;
create materialized view a_total as select * from shown;
alter table customer enable row level security;
create policy everyone on customer to APP using (true);
comment on table customer is 'Who buys';
grant usage on schema util to APP;
grant select, insert on all tables in schema public to APP;
grant usage on all sequences in schema public to APP;
alter default privileges in schema public grant select on tables to APP;
insert into customer (mail) values ('a@example.com');
insert into sale (day, customer, price) values (1, 1, 5);
